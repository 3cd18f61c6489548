//! Recognises the values of an API server, and hides the data of Secrets.

use std::borrow::Cow;
use std::hash::{BuildHasher as _, Hash, RandomState};

use kvd_api::amounts::size;
use serde_yaml_ng::{Mapping, Value};

use super::decode;
use super::schema::{SECRET, Schema};
use super::wire::Fields;
use crate::args::ViewArgs;
use crate::failure::Failure;

const MAGIC: &[u8] = b"k8s\0";
/// The start of `k8s:enc:PROVIDER:VERSION:KEY:` and the encrypted bytes.
const ENCRYPTED: &[u8] = b"k8s:enc:";
/// The start of a Secret with `--storage-media-type=application/json`.
const JSON_SECRET: &[u8] = br#"{"kind":"Secret","apiVersion":"v1""#;

/// Shows values as the flags say.
pub(crate) struct Viewer {
    schema: Schema,
    shows_secrets: bool,
    /// Makes the marks of hidden values. Its key is random, so a mark does not help to guess a value.
    marks: RandomState,
}

impl Viewer {
    pub(crate) fn new(args: &ViewArgs) -> Result<Viewer, Failure> {
        let mut schema = Schema::new();
        if let Some(file) = &args.schema {
            let failed = |why: &dyn std::fmt::Display| {
                Failure::bad_args(format!("{}: {why}", file.display()))
            };
            if !schema.add_descriptors(&std::fs::read(file).map_err(|error| failed(&error))?) {
                return Err(failed(
                    &"this is no descriptor set: make one with protoc --descriptor_set_out",
                ));
            }
        }
        Ok(Viewer {
            schema,
            shows_secrets: args.show_secrets,
            marks: RandomState::new(),
        })
    }

    /// Returns a value of Kubernetes as YAML, or `None` for any other value.
    pub(crate) fn yaml(&self, value: &[u8]) -> Option<String> {
        match self.encrypted(value) {
            Some(line) => Some(line + "\n"),
            None => serde_yaml_ng::to_string(&self.object(value)?).ok(),
        }
    }

    /// Returns a value of Kubernetes as YAML, and any other value as it is.
    pub(crate) fn text<'v>(&self, value: &'v [u8]) -> Cow<'v, [u8]> {
        self.yaml(value)
            .map_or(Cow::Borrowed(value), |yaml| Cow::Owned(yaml.into_bytes()))
    }

    /// Returns the kind and name of a value of Kubernetes, and any other value as it is.
    pub(crate) fn title<'v>(&self, value: &'v [u8]) -> Cow<'v, [u8]> {
        let title = self.encrypted(value).or_else(|| {
            let object = self.object(value)?;
            let name = object["metadata"]["name"].as_str().unwrap_or_default();
            Some(format!("{} {name}", object["kind"].as_str()?))
        });
        title.map_or(Cow::Borrowed(value), |title| Cow::Owned(title.into_bytes()))
    }

    fn encrypted(&self, value: &[u8]) -> Option<String> {
        let provider = value
            .strip_prefix(ENCRYPTED)?
            .split(|byte| *byte == b':')
            .next()?;
        let provider = String::from_utf8_lossy(&provider[..provider.len().min(16)]);
        let (size, mark) = (size(value.len() as u64), self.mark(value));
        Some(format!("<encrypted with {provider}, {size}, {mark}>"))
    }

    fn object(&self, value: &[u8]) -> Option<Value> {
        let mut object = match value.strip_prefix(MAGIC) {
            Some(envelope) => self.unwrap_envelope(envelope)?,
            None if value.starts_with(JSON_SECRET) => serde_json::from_slice(value).ok()?,
            None => return None,
        };
        // As kubectl does, because they are longer than the object.
        if let Some(Value::Mapping(metadata)) = object.get_mut("metadata") {
            metadata.shift_remove("managedFields");
        }
        if object["kind"] == SECRET && !self.shows_secrets {
            self.hide(object.get_mut("data"));
            self.hide(object.get_mut("stringData"));
            // `kubectl apply` and other tools keep a copy of the data there.
            self.hide(
                object
                    .get_mut("metadata")
                    .and_then(|it| it.get_mut("annotations")),
            );
        }
        Some(object)
    }

    /// Reads a `runtime.Unknown`: field 1 has the API version and the kind, and field 2 the object.
    fn unwrap_envelope(&self, envelope: &[u8]) -> Option<Value> {
        let envelope = Fields::read(envelope)?;
        let types = Fields::read(envelope.bytes(1))?;
        let [api_version, kind] = [1, 2].map(|number| String::from_utf8_lossy(types.bytes(number)));
        if kind.is_empty() {
            return None;
        }
        let mut object = Mapping::new();
        object.insert("apiVersion".into(), api_version.as_ref().into());
        object.insert("kind".into(), kind.as_ref().into());
        match Fields::read(envelope.bytes(2)) {
            Some(fields) => {
                let name = self.schema.type_of(&api_version, &kind);
                object.extend(decode::message(&self.schema, name, &fields, 0));
            }
            None => object.extend([("damaged".into(), self.mark(envelope.bytes(2)).into())]),
        }
        Some(object.into())
    }

    fn hide(&self, map: Option<&mut Value>) {
        for value in map
            .and_then(Value::as_mapping_mut)
            .into_iter()
            .flat_map(Mapping::values_mut)
        {
            *value = format!("<hidden, {}>", self.mark(&*value)).into();
        }
    }

    /// Returns a mark that changes with a value, so that a diff shows the change.
    fn mark(&self, value: impl Hash) -> String {
        format!("mark {:08x}", self.marks.hash_one(value) >> 32)
    }
}
