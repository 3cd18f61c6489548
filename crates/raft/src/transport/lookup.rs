//! Resolves host names. Concurrent callers that ask for the same name share one lookup.
//!
//! The system's resolver tries the name servers of `resolv.conf` one by one, and waits five seconds for each.
//! A connection attempt has less time than that. So a lookup continues after its caller has given up, and a
//! late result is cached for the next attempt.
//!
//! A timely result is never cached, because in Kubernetes a member comes back under the same name with a
//! different address.

use std::collections::HashMap;
use std::future::Future;
use std::io;
use std::net::{SocketAddr, ToSocketAddrs};
use std::sync::LazyLock;
use std::time::Duration;

use kvd_base::tasks;
use parking_lot::Mutex;
use tokio::sync::watch;
use tokio::time::Instant;

/// How long a connection attempt waits for DNS. A result that takes longer is cached for the next attempt.
pub(super) const IN_TIME: Duration = Duration::from_secs(1);

/// How long a DNS result is cached if it arrived after its caller timed out. That caller retries within
/// seconds.
const KEPT: Duration = Duration::from_secs(10);

/// The shared lookups through the system's resolver.
static ADDRESSES: LazyLock<Lookups<Vec<SocketAddr>>> = LazyLock::new(Lookups::default);

/// Returns the addresses of `host` at `port`, by the system's resolver. `host` is a name or an
/// address without brackets. A name with a final dot is absolute.
///
/// Takes as long as the resolver does. A caller that has less time drops the future and asks again.
///
/// Fails if the resolver does. The error kind is `TimedOut` if no name server said whether `host` exists.
pub async fn addresses(host: &str, port: u16) -> io::Result<Vec<SocketAddr>> {
    if let Ok(address) = host.parse() {
        return Ok(vec![SocketAddr::new(address, port)]);
    }
    let mut addresses = ADDRESSES.join(host, ask_resolver).await?;
    addresses.iter_mut().for_each(|address| address.set_port(port));
    Ok(addresses)
}

async fn ask_resolver(host: String) -> io::Result<Vec<SocketAddr>> {
    let addresses = tasks::spawn_blocking(move || (host, 0).to_socket_addrs()).await?;
    Ok(addresses.map_err(mark_if_temporary)?.collect())
}

/// Marks a temporary DNS failure (`EAI_AGAIN`) as `TimedOut`. It is recognised by the error texts of glibc
/// and musl, because the standard library drops the error code.
fn mark_if_temporary(error: io::Error) -> io::Error {
    let text = error.to_string();
    if text.ends_with("Temporary failure in name resolution") || text.ends_with("Try again") {
        io::Error::new(io::ErrorKind::TimedOut, error)
    } else {
        error
    }
}

/// Shares the DNS lookups that are in progress between callers, and caches late results.
pub struct Lookups<T> {
    lookups: Mutex<HashMap<String, watch::Receiver<Option<LookupResult<T>>>>>,
}

struct LookupResult<T> {
    result: Result<T, (io::ErrorKind, String)>,
    expires: Instant,
}

impl<T> Default for Lookups<T> {
    fn default() -> Lookups<T> {
        Lookups { lookups: Mutex::default() }
    }
}

impl<T: Clone + Send + Sync + 'static> Lookups<T> {
    /// Returns the result for `question` from the cache, from a lookup in progress, or from a new lookup with
    /// `ask`. All callers of one `Lookups` must use the same `ask`.
    ///
    /// Fails if `ask` fails, or if the runtime shuts down first.
    pub async fn join<A>(&self, question: &str, ask: impl FnOnce(String) -> A) -> io::Result<T>
    where
        A: Future<Output = io::Result<T>> + Send + 'static,
    {
        let mut lookup = self.enter(question, ask);
        let result = match lookup.wait_for(Option::is_some).await {
            Ok(lookup) => lookup.as_ref().map(|lookup| lookup.result.clone()),
            Err(_) => None,
        };
        match result {
            Some(result) => result.map_err(|(kind, text)| io::Error::new(kind, text)),
            None => {
                Err(io::Error::other("the DNS lookup was cancelled because the member is stopping"))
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
        let mut lookups = self.lookups.lock();
        let now = Instant::now();
        lookups.retain(|_, lookup| match &*lookup.borrow() {
            Some(lookup) => lookup.expires > now,
            // Drop an unfinished lookup if its runtime has shut down.
            None => lookup.has_changed().is_ok(),
        });
        if let Some(lookup) = lookups.get(question) {
            return lookup.clone();
        }
        let (sender, receiver) = watch::channel(None);
        lookups.insert(question.to_owned(), receiver.clone());
        drop(lookups);
        let pending = ask(question.to_owned());
        tasks::spawn(async move {
            let result = pending.await;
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

    /// Returns the lookup's sequence number after a delay.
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
        let lookup = loop {
            attempts += 1;
            let attempt = tokio::time::timeout(IN_TIME, resolver.ask(slow)).await;
            if let Ok(lookup) = attempt {
                break lookup;
            }
            // No caller is waiting when the result arrives.
            tokio::time::sleep(IN_TIME / 2).await;
        };
        assert_eq!(lookup.expect("answer"), 1, "the first look-up answers");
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
            let pending = resolver.ask(Duration::from_secs(3600));
            let cut = tokio::time::timeout(Duration::from_millis(1), pending).await;
            assert!(cut.is_err());
        });
        let again = runtime().block_on(resolver.ask(Duration::ZERO));
        assert_eq!(again.expect("found"), 2);
    }
}
