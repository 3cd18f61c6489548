//! Decides when a certificate is due for renewal, and judges the certificates in a member's files.

use std::path::Path;

use kvd_api::health::{Condition, ConditionName};
use kvd_base::amounts::counted;
use kvd_base::escape::shell_word;

/// The longest warning period, in seconds.
const WARNING_PERIOD_MAX: i64 = 14 * 24 * 3600;
/// A short-lived certificate gets a fifth of its lifetime, because tools such as cert-manager and step-ca
/// renew when a third is left.
const WARNING_PERIODS_PER_LIFETIME: i64 = 5;
/// Limits the conditions of a port, because a system's CA bundle can contain many old CAs.
const CONDITIONS_MAX: usize = 5;

const REPLACE_CERTIFICATE: &str =
    "Replace the certificate file. The member reloads it without a restart.";
const REPLACE_CA: &str = "If no member or client uses this CA, remove it from the file. Otherwise renew the \
    CA, as `kvctl certs renew ca` does, or switch to a new one, and update the CA file of all members and \
    clients.";
const AVOID_RESTARTS: &str = "Do not restart any member until all certificates are renewed: established \
    peer connections keep working, but new ones are refused.";

/// The first and last valid second of a certificate, since 1970.
#[derive(Clone, Copy, Debug)]
pub struct Validity {
    /// `i64::MIN` if it is not known.
    pub not_before: i64,
    /// The expiry.
    pub not_after: i64,
}

impl Validity {
    /// Returns the time after which the certificate should have been renewed.
    pub fn warning_start(self) -> i64 {
        let lifetime = self.not_after.saturating_sub(self.not_before);
        self.not_after - (lifetime / WARNING_PERIODS_PER_LIFETIME).clamp(0, WARNING_PERIOD_MAX)
    }
}

/// Returns `has expired`, or words such as `expires in 3 days`.
pub fn describe_expiry(seconds_left: i64) -> String {
    let time = match u64::try_from(seconds_left) {
        Err(_) => return "has expired".to_owned(),
        Ok(seconds @ ..120) => counted(seconds, "second"),
        Ok(seconds @ ..7200) => counted(seconds / 60, "minute"),
        Ok(seconds @ ..172_800) => counted(seconds / 3600, "hour"),
        Ok(seconds) => counted(seconds / 86_400, "day"),
    };
    format!("expires in {time}")
}

/// One certificate in a member's TLS files.
#[derive(Debug)]
pub struct FileCertificate {
    /// The file's flag, without `--` or `--peer-`.
    pub flag: String,
    /// The file, and the position in it. Conditions are public, so this must not contain the subject.
    pub location: String,
    /// When it is valid.
    pub validity: Validity,
}

impl FileCertificate {
    /// Returns true if the certificate is in the file of trusted CAs.
    fn is_trusted_ca(&self) -> bool {
        self.flag == "trusted-ca-file"
    }
}

/// The certificates of one port of a member.
pub struct PortCertificates<'a> {
    /// The member's name.
    pub member: &'a str,
    /// `client` or `peer`.
    pub port: &'a str,
    /// The certificates in all files of the port.
    pub certificates: &'a [FileCertificate],
    /// The folder of the certificate, if the member has generated it.
    pub generated_in: Option<&'a Path>,
    /// True if peers with the same CAs refuse this member's certificate.
    pub is_refused_by_peers: bool,
}

impl PortCertificates<'_> {
    /// Returns a bad condition for each certificate that is due at `now`, or else a good condition. Returns
    /// none if the port has no certificate.
    pub fn conditions(&self, now: i64) -> Vec<Condition> {
        let name = ConditionName::certificates(self.port);
        if self.generated_in.is_some() && self.port == "peer" {
            return vec![Condition::good_with_note(name, "generated, and not verified by peers")];
        }
        let mut due: Vec<_> = self.certificates.iter().collect();
        due.retain(|certificate| certificate.validity.warning_start() < now);
        if due.is_empty() && !self.certificates.is_empty() {
            return vec![Condition::good(name)];
        }
        due.iter().take(CONDITIONS_MAX).map(|certificate| self.report(certificate, now)).collect()
    }

    fn report(&self, certificate: &FileCertificate, now: i64) -> Condition {
        let PortCertificates { member, port, .. } = *self;
        let FileCertificate { flag, location, validity } = certificate;
        let (kind, mut remedy) = match self.generated_in {
            _ if certificate.is_trusted_ca() => ("a trusted CA", REPLACE_CA.to_owned()),
            Some(folder) => ("a certificate", generated_certificate_remedy(folder)),
            None => ("a certificate", REPLACE_CERTIFICATE.to_owned()),
        };
        if self.is_refused_by_peers && validity.not_after < now {
            remedy = format!("{remedy} {AVOID_RESTARTS}");
        }
        let expiry = describe_expiry(validity.not_after - now);
        let flag = match (self.generated_in, port) {
            (Some(_), _) if flag == "cert-file" => "--auto-tls".to_owned(),
            (_, "peer") => format!("--peer-{flag}"),
            _ => format!("--{flag}"),
        };
        let cause = format!("{kind} on the {port} port of {member} {expiry}: {location} ({flag})");
        Condition::bad(ConditionName::certificates(port), cause, remedy)
    }
}

fn generated_certificate_remedy(folder: &Path) -> String {
    format!(
        "kvd generated this certificate for --auto-tls. To renew it, delete the folder {}, and restart the \
         member. Do that on one member at a time. Clients that trust the old certificate then need the new \
         cert.pem from that folder.",
        shell_word(folder.as_os_str().as_encoded_bytes())
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_warning_period_is_two_weeks_or_a_fifth_of_the_lifetime() {
        let period = |not_before| -Validity { not_before, not_after: 0 }.warning_start();
        assert_eq!(period(-40), 8);
        assert_eq!(period(-365 * 86_400), 14 * 86_400);
        assert_eq!(period(i64::MIN), 14 * 86_400);
    }
}
