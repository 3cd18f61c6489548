//! The installed chart, and its clients.

use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use kvd_kubernetes::checked::Checked;
use kvd_kubernetes::kube::{Members, run};
use kvd_kubernetes::writers::{Report, Writers};
use tempfile::TempDir;

/// Most time for a step.
pub const DEADLINE: Duration = Duration::from_secs(90);
/// Small enough for all members of the test on one machine.
const SMALL: &str = "resources.limits.cpu=200m,resources.limits.memory=256Mi";

pub struct Release {
    pub members: Members,
    chart: String,
    clients: Option<Checked>,
    _folder: TempDir,
}

impl Release {
    /// Makes the chart.
    pub fn build() -> Result<Release> {
        let folder = tempfile::tempdir()?;
        let out = folder.path().display();
        let chart = run(&format!("deploy/helm/build --out {out}"))?;
        Ok(Release {
            members: Members("kvd"),
            chart: chart.trim().to_owned(),
            clients: None,
            _folder: folder,
        })
    }

    /// Installs the chart with one member.
    pub fn install(&self) -> Result<()> {
        let chart = &self.chart;
        run(&format!(
            "helm install kvd {chart} --namespace kvd --create-namespace --set {SMALL},replicas=1"
        ))
        .map(drop)
    }

    /// Starts clients that read and write all the time.
    pub fn with_clients(mut self) -> Result<Release> {
        self.clients = Some(Checked::start(&self.members.service()?)?);
        Ok(self)
    }

    /// Changes values of the chart, and waits until `count` members have them.
    pub fn set(&self, values: &str, count: usize) -> Result<()> {
        let chart = &self.chart;
        run(&format!("helm upgrade kvd {chart} --namespace kvd --reuse-values --set {values}"))?;
        self.members.converge(count, DEADLINE)
    }

    pub fn scale(&self, count: usize) -> Result<()> {
        self.set(&format!("replicas={count}"), count)
    }

    /// Does a step while clients write. No request may fail. `name` begins their keys, so it must be new.
    pub fn step(&mut self, name: &str, action: impl FnOnce(&Release) -> Result<()>) -> Result<()> {
        let report = self.observe(name, action)?;
        ensure!(report.failures.is_empty(), "{name}: {:#?}", report.failures);
        Ok(())
    }

    /// As [`Release::step`], but requests may fail while too many members, or the way to them, are gone.
    pub fn step_with_failures(
        &mut self,
        name: &str,
        action: impl FnOnce(&Release) -> Result<()>,
    ) -> Result<()> {
        self.observe(name, action).map(drop)
    }

    fn observe(
        &mut self,
        name: &str,
        action: impl FnOnce(&Release) -> Result<()>,
    ) -> Result<Report> {
        let began = Instant::now();
        let writers = Writers::start(&self.members.service()?, name);
        let done = action(self).with_context(|| name.to_owned());
        let took = began.elapsed().as_secs_f64();
        let report = writers.finish().with_context(|| name.to_owned())?;
        println!(
            "{name}: {took:.1} s, {} writes, longest pause {:?}, {} failed",
            report.acknowledged,
            report.longest_pause,
            report.failures.len()
        );
        done?;
        let clients = self.clients.as_mut().context("clients")?;
        clients.check().with_context(|| name.to_owned())?;
        Ok(report)
    }
}
