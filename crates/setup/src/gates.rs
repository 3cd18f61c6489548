//! Feature gates, parsed and checked as in etcd (`server/features/etcd_features.go`).

use std::collections::{BTreeMap, BTreeSet};

use kvd_base::go::parse_bool;
use strsim::levenshtein;

/// Name, default and stage of each gate.
const KNOWN_GATES: &[(&str, bool, &str)] = &[
    ("CompactHashCheck", false, "ALPHA"),
    ("FastLeaseKeepAlive", true, "BETA"),
    ("InitialCorruptCheck", false, "ALPHA"),
    ("LeaseCheckpoint", false, "ALPHA"),
    ("LeaseCheckpointPersist", false, "ALPHA"),
    ("PriorityRequest", false, "ALPHA"),
    ("SetMemberLocalAddr", false, "ALPHA"),
    ("StopGRPCServiceOnDefrag", false, "ALPHA"),
    ("TxnModeWriteWithSharedBuffer", true, "BETA"),
];

/// Gates that have an effect in kvd.
const IMPLEMENTED_GATES: &[&str] = &["CompactHashCheck", "InitialCorruptCheck"];

/// The gates that were set, with their values.
///
/// Most gates have no effect in kvd. [`FeatureGates::changed`] lists the ineffective gates that the user
/// changed, for a startup warning.
///
/// Differs from etcd: an unknown gate is accepted, because each release of etcd adds some and users
/// move settings between releases. A name that looks mistyped is refused.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct FeatureGates {
    set: BTreeMap<&'static str, bool>,
    unknown: BTreeSet<String>,
}

impl FeatureGates {
    /// Sets the gates listed in `text`, such as `A=true,B=false`. Error messages match etcd's.
    pub fn set(&mut self, text: &str) -> Result<(), String> {
        for pair in text.split(',').map(str::trim).filter(|pair| !pair.is_empty()) {
            let Some((name, value_text)) = pair.split_once('=') else {
                return Err(format!("missing bool value for {pair}"));
            };
            let name = name.trim();
            let value_text = value_text.trim();
            let is_on = parse_bool(value_text.as_bytes()).ok_or_else(|| {
                format!(
                    "invalid value of {name}={value_text}, err: \
                     strconv.ParseBool: parsing {value_text:?}: invalid syntax"
                )
            })?;
            self.set_one(name, is_on)?;
        }
        Ok(())
    }

    fn set_one(&mut self, name: &str, is_on: bool) -> Result<(), String> {
        let stage = match name {
            "AllAlpha" => "ALPHA",
            "AllBeta" => "BETA",
            _ => {
                if let Some(gate) = KNOWN_GATES.iter().find(|gate| gate.0 == name) {
                    self.set.insert(gate.0, is_on);
                } else if is_plausible_gate(name) {
                    self.unknown.insert(name.to_owned());
                } else {
                    return Err(format!("unrecognized feature gate: {name}"));
                }
                return Ok(());
            }
        };
        for gate in KNOWN_GATES.iter().filter(|gate| gate.2 == stage) {
            self.set.entry(gate.0).or_insert(is_on);
        }
        Ok(())
    }

    /// Reports whether the gate `name` is on. An unknown gate is off.
    pub fn is_enabled(&self, name: &str) -> bool {
        match self.set.get(name) {
            Some(is_on) => *is_on,
            None => KNOWN_GATES.iter().any(|gate| gate.0 == name && gate.1),
        }
    }

    /// Returns every gate with its stage and value, for the metrics.
    pub fn all(&self) -> impl Iterator<Item = (&'static str, &'static str, bool)> + '_ {
        let stages = [("AllAlpha", "ALPHA"), ("AllBeta", "BETA")];
        // The gates `AllAlpha` and `AllBeta` only set others, so their own value is always off.
        let stages = stages.map(|(name, stage)| (name, stage, false));
        let gates = KNOWN_GATES.iter();
        stages.into_iter().chain(gates.map(|gate| (gate.0, gate.2, self.is_enabled(gate.0))))
    }

    /// Returns the gates to warn about: unknown gates, and gates that were changed from their default but
    /// have no effect in kvd.
    pub fn changed(&self) -> Vec<String> {
        KNOWN_GATES
            .iter()
            .filter(|gate| {
                self.is_enabled(gate.0) != gate.1 && !IMPLEMENTED_GATES.contains(&gate.0)
            })
            .map(|gate| gate.0.to_owned())
            .chain(self.unknown.iter().cloned())
            .collect()
    }
}

/// Returns true if an unknown name could be a gate from another etcd release rather than a typo: it is in
/// CamelCase with at least two words, and is not similar to a known gate.
fn is_plausible_gate(name: &str) -> bool {
    let capital_count = name.chars().filter(char::is_ascii_uppercase).count();
    capital_count > 1
        && name.starts_with(|first: char| first.is_ascii_uppercase())
        && name.chars().all(|letter| letter.is_ascii_alphanumeric())
        && KNOWN_GATES.iter().all(|gate| levenshtein(gate.0, name) > 3)
}

/// Returns the lines of the help that list the gates.
pub fn known() -> Vec<String> {
    let mut lines = vec![
        "AllAlpha=true|false (ALPHA - default=false)".to_owned(),
        "AllBeta=true|false (BETA - default=false)".to_owned(),
    ];
    lines.extend(
        KNOWN_GATES
            .iter()
            .map(|gate| format!("{}=true|false ({} - default={})", gate.0, gate.2, gate.1)),
    );
    lines
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn complains_in_etcds_words() {
        let complain = |text| FeatureGates::default().set(text).expect_err("refused");
        assert_eq!(complain("Foo=true"), "unrecognized feature gate: Foo");
        assert_eq!(
            complain("LeaseCheckpoinnt=true"),
            "unrecognized feature gate: LeaseCheckpoinnt"
        );
        assert_eq!(complain("LeaseCheckpoint"), "missing bool value for LeaseCheckpoint");
        assert_eq!(
            complain("LeaseCheckpoint=x"),
            "invalid value of LeaseCheckpoint=x, err: strconv.ParseBool: parsing \"x\": \
             invalid syntax"
        );
    }

    #[test]
    fn a_gate_said_by_name_beats_its_stage() {
        let mut gates = FeatureGates::default();
        gates.set("LeaseCheckpoint=false, AllAlpha=true").expect("set");
        assert!(!gates.is_enabled("LeaseCheckpoint"));
        assert!(gates.is_enabled("CompactHashCheck"));
        assert!(gates.is_enabled("FastLeaseKeepAlive"));
        assert!(!gates.changed().contains(&"FastLeaseKeepAlive".to_owned()));
    }

    #[test]
    fn gates_of_later_releases_are_accepted_and_named() {
        let mut gates = FeatureGates::default();
        gates.set("SomeNewThing=true").expect("accepted");
        assert_eq!(gates.changed(), ["SomeNewThing"]);
        assert!(!gates.is_enabled("SomeNewThing"));
    }
}
