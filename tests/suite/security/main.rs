//! Security: users, roles and tokens; certificates on every port.
#![allow(missing_docs)]

mod auth;
mod browsers;
mod certs;
mod chains;
mod production;
mod rest;
mod secrets;
mod tls;
mod tls_clients;
mod tls_expiry;
mod tls_peers;
mod tls_ports;
mod tls_rotation;
