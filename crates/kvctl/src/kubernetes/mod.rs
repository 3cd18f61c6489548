//! Shows the objects that a Kubernetes API server stores as YAML.
//!
//! ```text
//! k8s\0 ─► envelope: kind, object ─► fields by number (wire) ─► by name (schema) ─► YAML (viewer)
//! ```
//!
//! Protobuf has no names of fields. Those of the metadata are built in. All others come from a descriptor set
//! that the user names, because they change with each release of Kubernetes.

mod decode;
mod schema;
mod viewer;
mod wire;

pub(crate) use viewer::Viewer;

#[cfg(test)]
mod tests;
