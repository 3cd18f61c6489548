//! The wanted number of members, from a source outside of the cluster.

use std::sync::Arc;
use std::time::Duration;

use futures_util::future::BoxFuture;
use parking_lot::Mutex;

/// Time limit of a periodic reading.
const PATIENCE: Duration = Duration::from_secs(10);

/// The reason why a source has returned no number, as a text for people.
#[derive(Debug, thiserror::Error)]
pub enum DesiredError {
    /// The source has not answered, or has failed temporarily. Asking again may help.
    #[error("{0}")]
    Unavailable(String),
    /// The source has refused the request, or has answered with something other than a number.
    #[error("{0}")]
    Refused(String),
}

/// A source of the wanted number of members.
pub trait DesiredSource: Send + Sync + 'static {
    /// Returns its name for people, such as `statefulset kvd/etcd`.
    fn name(&self) -> String;

    /// Reads the number. The caller limits the time.
    fn read(&self) -> BoxFuture<'_, Result<u32, DesiredError>>;
}

/// The last reading.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct DesiredReading {
    /// The last number that was read successfully.
    pub count: Option<u32>,
    /// The error of the last reading, if it failed.
    pub error: Option<String>,
}

impl DesiredReading {
    /// Returns the number unless the last reading failed. Only this number may lead to an irreversible step,
    /// because the wanted number can change while its source is silent.
    pub fn confirmed(&self) -> Option<u32> {
        self.count.filter(|_| self.error.is_none())
    }
}

/// The source and its last reading.
pub struct Desired {
    source: Option<Arc<dyn DesiredSource>>,
    last: Mutex<DesiredReading>,
}

impl Desired {
    /// Makes a value without a reading.
    pub fn new(source: Option<Arc<dyn DesiredSource>>) -> Desired {
        Desired { source, last: Mutex::default() }
    }

    /// Returns the name of the source, or an empty text without a source.
    pub fn source(&self) -> String {
        self.source.as_ref().map_or_else(String::new, |source| source.name())
    }

    /// Returns the last reading.
    pub fn last(&self) -> DesiredReading {
        self.last.lock().clone()
    }

    /// Reads the number. Keeps the last number if that fails.
    pub async fn refresh(&self) -> DesiredReading {
        // The reading contains the error, and `record` has logged it.
        drop(self.read(PATIENCE).await);
        self.last()
    }

    /// Reads the number within `limit`, and records the result. Returns `None` without a source.
    pub(super) async fn read(&self, limit: Duration) -> Result<Option<u32>, DesiredError> {
        let Some(source) = &self.source else {
            return Ok(None);
        };
        let result = tokio::time::timeout(limit, source.read()).await.unwrap_or_else(|_| {
            Err(DesiredError::Unavailable(format!("no answer within {limit:?}")))
        });
        self.record(&result);
        result.map(Some)
    }

    fn record(&self, result: &Result<u32, DesiredError>) {
        let mut last = self.last.lock();
        match result {
            Ok(count) => {
                if last.count != Some(*count) {
                    tracing::info!(
                        desired_replicas = count,
                        source = self.source(),
                        "the desired number of members has changed"
                    );
                }
                *last = DesiredReading { count: Some(*count), error: None };
            }
            Err(error) => {
                let error = error.to_string();
                if last.error.as_ref() != Some(&error) {
                    tracing::warn!(
                        source = self.source(),
                        error,
                        last_known = last.count,
                        "the desired number of members cannot be read"
                    );
                }
                last.error = Some(error);
            }
        }
    }
}
