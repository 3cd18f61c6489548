//! The wanted number of members, from a source outside of the cluster.

use std::sync::Arc;
use std::time::Duration;

use futures_util::future::BoxFuture;
use parking_lot::Mutex;

/// Time limit of a reading.
const PATIENCE: Duration = Duration::from_secs(3);

/// A source of the wanted number of members.
pub trait DesiredSource: Send + Sync + 'static {
    /// Returns its name for people, such as `statefulset kvd/etcd`.
    fn name(&self) -> String;

    /// Reads the number. The error is a text for people.
    fn read(&self) -> BoxFuture<'_, Result<u32, String>>;
}

/// The last reading.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct DesiredReading {
    /// The last number that was read successfully.
    pub count: Option<u32>,
    /// The error of the last reading, if it failed.
    pub error: Option<String>,
}

/// The source and its last reading.
pub struct Desired {
    source: Option<Arc<dyn DesiredSource>>,
    last: Mutex<DesiredReading>,
}

impl Desired {
    /// Makes a value without a reading.
    pub fn new(source: Option<Arc<dyn DesiredSource>>) -> Desired {
        Desired {
            source,
            last: Mutex::default(),
        }
    }

    /// Returns the name of the source, or an empty text without a source.
    pub fn source(&self) -> String {
        self.source
            .as_ref()
            .map_or_else(String::new, |source| source.name())
    }

    /// Returns the last reading.
    pub fn last(&self) -> DesiredReading {
        self.last.lock().clone()
    }

    /// Reads the number. Keeps the last number if that fails.
    pub async fn refresh(&self) -> DesiredReading {
        let Some(source) = &self.source else {
            return DesiredReading::default();
        };
        let read = match tokio::time::timeout(PATIENCE, source.read()).await {
            Ok(read) => read,
            Err(_) => Err(format!("no answer within {PATIENCE:?}")),
        };
        let mut last = self.last.lock();
        match read {
            Ok(count) => {
                if last.count != Some(count) {
                    tracing::info!(
                        desired_replicas = count,
                        source = source.name(),
                        "the desired number of members has changed"
                    );
                }
                *last = DesiredReading {
                    count: Some(count),
                    error: None,
                };
            }
            Err(error) => {
                if last.error.as_ref() != Some(&error) {
                    tracing::warn!(
                        source = source.name(),
                        error,
                        last_known = last.count,
                        "the desired number of members cannot be read"
                    );
                }
                last.error = Some(error);
            }
        }
        last.clone()
    }
}
