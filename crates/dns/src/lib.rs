//! Asks name servers for records that the system's resolver does not return.
//!
//! The resolver is much generic code. Behind boxed futures it is compiled once, and without optimisation.

use std::cmp::Reverse;
use std::net::IpAddr;
use std::pin::Pin;

use hickory_resolver::TokioResolver;
use hickory_resolver::proto::rr::RData;

/// The records, or the reason why there are none.
pub type Lookup<'a, T> = Pin<Box<dyn Future<Output = Result<Vec<T>, String>> + Send + 'a>>;

/// Returns the host and port of each SRV record `name`, by priority and weight.
pub fn srv_records(name: &str) -> Lookup<'_, (String, u16)> {
    Box::pin(async move {
        let response = resolver()?.srv_lookup(name).await.map_err(|err| {
            let name = name.trim_end_matches('.');
            if err.is_no_records_found() {
                format!("lookup {name}: no such host")
            } else {
                format!("lookup {name}: {err}")
            }
        })?;
        let mut records: Vec<_> = response
            .answers()
            .iter()
            .filter_map(|record| match &record.data {
                RData::SRV(record) => Some(record),
                // The response may also hold aliases on the way to the records.
                _ => None,
            })
            .collect();
        records.sort_by_key(|record| (record.priority, Reverse(record.weight)));
        let records = records.iter();
        Ok(records
            .map(|record| {
                let target = record.target.to_utf8();
                (target.trim_end_matches('.').to_owned(), record.port)
            })
            .collect())
    })
}

/// Returns all names of `address`.
pub fn names_of(address: IpAddr) -> Lookup<'static, String> {
    Box::pin(async move {
        let response = match resolver()?.reverse_lookup(address).await {
            Err(error) if error.is_no_records_found() => return Ok(Vec::new()),
            response => response.map_err(|error| error.to_string())?,
        };
        Ok(response
            .answers()
            .iter()
            .filter_map(|record| match &record.data {
                RData::PTR(name) => Some(name.to_utf8()),
                _ => None,
            })
            .collect())
    })
}

fn resolver() -> Result<TokioResolver, String> {
    TokioResolver::builder_tokio()
        .and_then(|builder| builder.build())
        .map_err(|error| format!("the system's DNS configuration cannot be used: {error}"))
}
