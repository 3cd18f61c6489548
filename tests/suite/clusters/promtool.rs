//! Evaluates alert rules and queries with `promtool`, on metrics that were scraped from real members.
//!
//! Alerts wait for many minutes, so a [`Recording`] stretches time: it has one sample per minute, and repeats
//! what happened between two scrapes.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::process::Command;

use anyhow::{Context, Result, ensure};
use kvd_base::clock::unix_seconds;
use kvd_tests::http;
use kvd_tests::member::Member;
use serde_json::json;

/// The value of each series.
pub(super) type Scrape = BTreeMap<String, f64>;

/// Scrapes the members that are running, and adds `labels` and `instance`. Like pending pods, the others have
/// no series at all.
pub(super) fn scrape(members: &[Member], labels: &str) -> Result<Scrape> {
    let mut scrape = Scrape::new();
    for member in members.iter().filter(|member| member.pid().is_some()) {
        let page = http::get(&member.client_address(), "/metrics")?.body;
        for line in page.lines().filter(|line| !line.starts_with('#')).chain(["up 1"]) {
            let (series, value) = line.rsplit_once(' ').context(line.to_owned())?;
            let (name, rest) = series.split_once('{').unwrap_or((series, "}"));
            let mut value: f64 = value.parse()?;
            // promtool's clock starts in 1970.
            if name.ends_with("timestamp_seconds") {
                value -= unix_seconds() as f64;
            }
            // Leaving out the thousands of unused gRPC series, except for one method, saves much time.
            if value != 0.0 || !name.starts_with("grpc_") || rest.contains("\"Put\"") {
                scrape.insert(
                    format!("{name}{{{labels},instance=\"{}\",{rest}", member.name()),
                    value,
                );
            }
        }
    }
    Ok(scrape)
}

/// One scrape per minute.
#[derive(Default)]
pub(super) struct Recording(Vec<Scrape>);

impl Recording {
    /// Records half an hour, in which each counter grows per minute as it did between the scrapes.
    pub(super) fn repeating(first: &Scrape, second: &Scrape) -> Recording {
        let scrapes = (0..30).map(|minute| {
            let mut scrape = second.clone();
            for (series, value) in
                scrape.iter_mut().filter(|(series, _)| series.contains("_total{"))
            {
                *value += (*value - first.get(series).unwrap_or(&0.0)) * f64::from(minute);
            }
            scrape
        });
        Recording(scrapes.collect())
    }

    pub(super) fn hold(&mut self, scrape: Scrape, minutes: usize) {
        self.0.extend(vec![scrape; minutes]);
    }

    /// Returns the alerts that have fired at any time, as `NAME/CONDITION/SEVERITY`.
    pub(super) fn alerts(&self, rules: &str) -> Result<Vec<String>> {
        let fired = r#"max_over_time(ALERTS{alertstate="firing"}[1d])"#;
        let query =
            format!(r#"label_join({fired}, "result", "/", "alertname", "condition", "severity")"#);
        self.query(rules, &query)
    }

    /// Evaluates `query` in the last minute, and returns the distinct values of its label `result`.
    pub(super) fn query(&self, rules: &str, query: &str) -> Result<Vec<String>> {
        let names: BTreeSet<&String> = self.0.iter().flat_map(Scrape::keys).collect();
        let series = names.into_iter().map(|name| {
            let values =
                self.0.iter().map(|it| it.get(name).map_or("stale".into(), f64::to_string));
            json!({ "series": name, "values": Vec::from_iter(values).join(" ") })
        });
        // The test expects no samples, so promtool prints those that it finds.
        let test = json!({ "rule_files": ["rules.yaml"], "tests": [{
            "interval": "1m",
            "input_series": Vec::from_iter(series),
            "promql_expr_test": [{ "expr": query, "eval_time": format!("{}m", self.0.len() - 1) }],
        }] });
        let folder = tempfile::tempdir()?;
        fs::write(folder.path().join("rules.yaml"), rules)?;
        fs::write(folder.path().join("test.json"), test.to_string())?;
        let mut command = Command::new("promtool");
        let output = command.args(["test", "rules", "test.json"]).current_dir(&folder).output()?;
        let text = String::from_utf8([output.stdout, output.stderr].concat())?.replace('\\', "");
        let results = text.split("result=\"").skip(1).filter_map(|rest| rest.split('"').next());
        let results: BTreeSet<String> = results.map(str::to_owned).collect();
        ensure!(output.status.success() == results.is_empty(), "{text}");
        Ok(Vec::from_iter(results))
    }
}
