//! Reports about finished requests, for metrics.

use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use crate::error::Error;

/// A finished request, including all its attempts.
#[derive(Clone, Copy, Debug)]
#[non_exhaustive]
pub struct RequestReport<'r> {
    /// The kind of the request, as etcd names its message: `Put`, `Range`, `Txn`, `LeaseGrant`.
    pub kind: &'r str,
    /// The duration from the first attempt to the response.
    pub took: Duration,
    /// The error. `None` if the request succeeded.
    pub error: Option<&'r Error>,
}

type Callback = dyn Fn(&RequestReport<'_>) + Send + Sync;

#[derive(Clone)]
pub(crate) struct Observer(Arc<Callback>);

impl fmt::Debug for Observer {
    fn fmt(&self, to: &mut fmt::Formatter<'_>) -> fmt::Result {
        to.write_str("Observer")
    }
}

impl Observer {
    pub(crate) fn new(observer: impl Fn(&RequestReport<'_>) + Send + Sync + 'static) -> Self {
        Observer(Arc::new(observer))
    }

    /// Reports a request whose message is an `M`.
    pub(crate) fn tell<M>(&self, took: Duration, error: Option<&Error>) {
        let full_name = std::any::type_name::<M>();
        let name = full_name.rsplit("::").next().unwrap_or(full_name);
        let kind = name.strip_suffix("Request").unwrap_or(name);
        (self.0)(&RequestReport { kind, took, error });
    }
}
