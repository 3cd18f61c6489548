//! Clients that others wrote, against real members: etcdctl, curl, Go's `clientv3`, the Rust crate
//! `etcd-client`, jetcd, and libraries for Python and Node.js. `make foreign` runs them; they require protoc,
//! etcdctl, jq, Go, Maven, pip, npm and Chromium.
#![allow(missing_docs)]

mod curl;
mod etcdctl;
mod fleet;
mod go;
mod libraries;
mod logins;
mod mirrors;
mod retries;
