//! kvd beside a real etcd 3.7: `make parity ETCD=…`.

mod answers;
mod clients;
mod scenes;
