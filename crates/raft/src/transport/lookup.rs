//! Looks up the addresses of host names. Callers that ask for the same name at the same time share
//! one look-up.
//!
//! The system's resolver asks the name servers of `resolv.conf` in turn and waits five seconds for
//! each. An attempt to connect has less time than that. So a look-up continues after its caller has
//! given up, and a late answer is kept for the next attempt.
//!
//! An answer that came in time is never kept, because in Kubernetes a member comes back under the
//! same name with another address.

use std::collections::HashMap;
use std::future::Future;
use std::io;
use std::net::SocketAddr;
use std::sync::LazyLock;
use std::time::Duration;

use kvd_base::tasks;
use parking_lot::Mutex;
use tokio::sync::watch;
use tokio::time::Instant;

/// An answer that took longer than this is kept. An attempt to connect does not wait longer.
pub(super) const IN_TIME: Duration = Duration::from_secs(1);

/// Time for which a late answer is kept. A caller that got no answer asks again within seconds.
const KEPT: Duration = Duration::from_secs(10);

/// Look-ups by the system's resolver.
static ADDRESSES: LazyLock<Lookups<Vec<SocketAddr>>> = LazyLock::new(Lookups::default);

/// Returns the addresses of `host` at `port`, by the system's resolver. `host` is a name or an
/// address without brackets. A name with a final dot is absolute.
///
/// Takes as long as the resolver does. A caller that has less time drops the future and asks again.
///
/// Errors: those of the resolver. Their kind is `TimedOut` if no name server has said whether `host` exists.
pub async fn addresses(host: &str, port: u16) -> io::Result<Vec<SocketAddr>> {
    if let Ok(address) = host.parse() {
        return Ok(vec![SocketAddr::new(address, port)]);
    }
    let mut addresses = ADDRESSES.join(host, ask_resolver).await?;
    addresses.iter_mut().for_each(|address| address.set_port(port));
    Ok(addresses)
}

async fn ask_resolver(host: String) -> io::Result<Vec<SocketAddr>> {
    let addresses = tokio::net::lookup_host((host.as_str(), 0)).await;
    Ok(addresses.map_err(mark_if_temporary)?.collect())
}

/// Recognises `EAI_AGAIN` by the texts of glibc and musl, because the standard library drops the code.
fn mark_if_temporary(error: io::Error) -> io::Error {
    let text = error.to_string();
    if text.ends_with("Temporary failure in name resolution") || text.ends_with("Try again") {
        io::Error::new(io::ErrorKind::TimedOut, error)
    } else {
        error
    }
}

/// Look-ups of one kind that are in progress, and late answers.
pub struct Lookups<T> {
    answers: Mutex<HashMap<String, watch::Receiver<Option<LookupResult<T>>>>>,
}

struct LookupResult<T> {
    result: Result<T, (io::ErrorKind, String)>,
    expires: Instant,
}

impl<T> Default for Lookups<T> {
    fn default() -> Lookups<T> {
        Lookups { answers: Mutex::default() }
    }
}

impl<T: Clone + Send + Sync + 'static> Lookups<T> {
    /// Returns the answer to `question`: a late answer, or that of the look-up in progress, or that
    /// of a new look-up by `ask`. All callers of one `Lookups` must use the same `ask`.
    ///
    /// Errors: those of `ask`.
    pub async fn join<A>(&self, question: &str, ask: impl FnOnce(String) -> A) -> io::Result<T>
    where
        A: Future<Output = io::Result<T>> + Send + 'static,
    {
        let mut answer = self.enter(question, ask);
        let result = match answer.wait_for(Option::is_some).await {
            Ok(answer) => answer.as_ref().map(|answer| answer.result.clone()),
            Err(_) => None,
        };
        match result {
            Some(result) => result.map_err(|(kind, text)| io::Error::new(kind, text)),
            None => {
                Err(io::Error::other("the look-up was cancelled because the member is stopping"))
            }
        }
    }

    fn enter<A>(
        &self,
        question: &str,
        ask: impl FnOnce(String) -> A,
    ) -> watch::Receiver<Option<LookupResult<T>>>
    where
        A: Future<Output = io::Result<T>> + Send + 'static,
    {
        let mut answers = self.answers.lock();
        let now = Instant::now();
        answers.retain(|_, answer| match &*answer.borrow() {
            Some(answer) => answer.expires > now,
            // The sender is gone if its runtime has ended.
            None => answer.has_changed().is_ok(),
        });
        if let Some(answer) = answers.get(question) {
            return answer.clone();
        }
        let (sender, receiver) = watch::channel(None);
        answers.insert(question.to_owned(), receiver.clone());
        drop(answers);
        let asking = ask(question.to_owned());
        tasks::spawn(async move {
            let result = asking.await;
            let is_late = result.is_ok() && now.elapsed() > IN_TIME;
            sender.send_replace(Some(LookupResult {
                result: result.map_err(|error| (error.kind(), error.to_string())),
                expires: Instant::now() + if is_late { KEPT } else { Duration::ZERO },
            }));
        });
        receiver
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;
    use std::sync::atomic::{AtomicU32, Ordering};

    use super::*;

    /// Answers after some time with the number of the look-up.
    #[derive(Default)]
    struct Resolver {
        lookups: Lookups<u32>,
        lookup_count: Arc<AtomicU32>,
    }

    impl Resolver {
        async fn ask(&self, takes: Duration) -> io::Result<u32> {
            let count = Arc::clone(&self.lookup_count);
            let ask = |_| async move {
                let number = count.fetch_add(1, Ordering::Relaxed) + 1;
                tokio::time::sleep(takes).await;
                Ok(number)
            };
            self.lookups.join("name", ask).await
        }
    }

    #[tokio::test(start_paused = true)]
    async fn a_look_up_outlives_its_caller_and_its_late_answer_is_kept() {
        let resolver = Resolver::default();
        let slow = 5 * IN_TIME;
        let started = Instant::now();
        let mut attempts = 0;
        let answer = loop {
            attempts += 1;
            let attempt = tokio::time::timeout(IN_TIME, resolver.ask(slow)).await;
            if let Ok(answer) = attempt {
                break answer;
            }
            // No caller waits at the moment of the answer.
            tokio::time::sleep(IN_TIME / 2).await;
        };
        assert_eq!(answer.expect("answer"), 1, "the first look-up answers");
        assert!(attempts > 2 && started.elapsed() < 2 * slow, "{attempts}");
        assert_eq!(resolver.ask(slow).await.expect("kept"), 1);
        tokio::time::sleep(KEPT).await;
        assert_eq!(resolver.ask(slow).await.expect("found"), 2, "not for long");
    }

    #[tokio::test(start_paused = true)]
    async fn a_quick_answer_is_shared_but_not_kept() {
        let resolver = Resolver::default();
        let quick = IN_TIME / 10;
        let (one, other) = tokio::join!(resolver.ask(quick), resolver.ask(quick));
        assert_eq!((one.expect("found"), other.expect("found")), (1, 1));
        assert_eq!(resolver.ask(quick).await.expect("found"), 2);
    }

    #[test]
    fn a_look_up_that_died_with_its_runtime_is_started_again() {
        let resolver = Resolver::default();
        let runtime = || {
            let mut builder = tokio::runtime::Builder::new_current_thread();
            builder.enable_all().build().expect("a runtime")
        };
        runtime().block_on(async {
            let asking = resolver.ask(Duration::from_secs(3600));
            let cut = tokio::time::timeout(Duration::from_millis(1), asking).await;
            assert!(cut.is_err());
        });
        let again = runtime().block_on(resolver.ask(Duration::ZERO));
        assert_eq!(again.expect("found"), 2);
    }
}
