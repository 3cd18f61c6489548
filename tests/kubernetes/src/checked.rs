//! Clients that read and write the same keys all the time. Their history must be linearizable.

use std::time::Duration;

use anyhow::{Context, Result, ensure};
use kvd_tests::wait;
use kvd_tests::workload::{self, Histories, Options, Workload};
use tokio::runtime::Runtime;

/// Most time until everything can be read back.
const DEADLINE: Duration = Duration::from_secs(20);

/// The clients of a Service, with their history up to the last check.
#[derive(Debug)]
pub struct Checked {
    url: String,
    options: Options,
    /// `None` while the history is checked.
    running: Option<Workload>,
    earlier: Histories,
    runtime: Runtime,
}

impl Checked {
    /// Starts clients of the Service at `service`, `HOST:PORT`.
    pub fn start(service: &str) -> Result<Checked> {
        let runtime = Runtime::new()?;
        let url = format!("http://{service}");
        // Every write without an answer doubles the orders that the check may have to try for its key. Few
        // clients and many keys keep that number small.
        let options = Options {
            clients: 3,
            keys: 12,
            seed: 1,
            operations: 1_600,
            pause: Duration::from_millis(50),
            patience: workload::SHORT_TIMEOUT,
        };
        let mut checked =
            Checked { url, options, running: None, earlier: Histories::new(), runtime };
        checked.resume()?;
        Ok(checked)
    }

    fn resume(&mut self) -> Result<()> {
        let _inside = self.runtime.enter();
        let urls = std::slice::from_ref(&self.url);
        self.running = Some(Workload::without_comparisons(urls, &self.options)?);
        Ok(())
    }

    /// Checks the history since the last check, and starts the next piece.
    ///
    /// Fails if the history is empty or not linearizable.
    pub fn check(&mut self) -> Result<()> {
        let done = self.running.take().context("clients")?;
        ensure!(done.acknowledged() > 0, "no request was answered");
        let piece = self.runtime.block_on(async {
            let piece = done.finish(&self.earlier).await?;
            wait::until("reading everything back", DEADLINE, || async {
                let mut piece = piece.clone();
                workload::read_back(&mut piece, &self.url).await?;
                anyhow::Ok(piece)
            })
            .await
        })?;
        workload::verify(&workload::continued(&piece, &self.earlier))?;
        self.earlier = piece;
        self.options.seed += 1;
        self.resume()
    }
}
