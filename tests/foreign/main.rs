//! Clients that others wrote, against real members: etcdctl, curl, Go's `clientv3`, the Rust crate
//! `etcd-client`, jetcd, and grpcio. `make foreign` runs them; they want protoc, etcdctl, jq, Go, Maven,
//! pip and Chromium.
#![allow(missing_docs)]

mod curl;
mod etcdctl;
mod fleet;
mod go;
mod libraries;
mod mirrors;
