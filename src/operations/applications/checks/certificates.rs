//! Judges the certificates of webhooks and aggregated API servers. Nothing says whether a certificate is renewed automatically, so
//! it raises an alarm only once the usual renewal time has passed.

use kontiki_api::time::Time;
use kontiki_pki::x509::Certificate;
use kontiki_pki::{pem, text};
use serde::{Deserialize, Serialize};

use super::Run;
use super::extensions::Backend;
use crate::applications::kinds::{CERTIFICATE, Kind, RENEWAL_DUE};

const DAY: i64 = 24 * 3600;
pub const HORIZON_SECONDS: i64 = 60 * DAY;

/// A certificate's dates, and when it was last known to be in use. All are Unix seconds.
#[derive(Debug, Clone, Copy, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Validity {
    pub not_before: i64,
    pub not_after: i64,
    pub seen_at: i64,
}

impl Validity {
    /// The longest-lasting CA of a base64 `caBundle`. Bundles keep old CAs after a rotation.
    pub(super) fn of_bundle(ca_bundle: &str, now: i64) -> Option<Validity> {
        let bundle = pem::bundle(&text::decode(&pem::base64(ca_bundle).ok()?));
        let last = bundle
            .iter()
            .filter_map(|der| Certificate::parse(der).ok())
            .max_by_key(|certificate| certificate.not_after)?;
        Some(Validity { not_before: last.not_before, not_after: last.not_after, seen_at: now })
    }

    fn problem(self, now: i64) -> Option<&'static Kind> {
        let lifetime = self.not_after - self.not_before;
        // cert-manager renews with a third of the lifetime left, and other add-ons as late as a week before a 90-day certificate expires.
        let is_long_lived = lifetime > 3 * HORIZON_SECONDS;
        let alarm_period = if is_long_lived { HORIZON_SECONDS } else { lifetime / 20 };
        let note_period = alarm_period.max(30 * DAY);
        let remaining = self.not_after - now;

        // A connection outlives a renewal, so an old sighting proves nothing about the present.
        let was_overdue = self.not_after - self.seen_at <= alarm_period;
        if was_overdue && now - self.seen_at <= alarm_period.min(DAY) {
            Some(CERTIFICATE)
        } else if lifetime > 8 * DAY && remaining <= note_period && (remaining >= 0 || is_long_lived) {
            Some(RENEWAL_DUE)
        } else {
            None
        }
    }

    pub(super) fn describe(self, now: i64) -> String {
        format!("{} at {}", if self.not_after < now { "expired" } else { "expires" }, Time::from_unix(self.not_after))
    }
}

/// Reports the more urgent of a server's CA and serving certificate.
pub(super) fn check(run: &mut Run<'_>, backend: &Backend, authority: Option<Validity>) {
    let now = run.facts.now;
    let sightings =
        run.facts.members.iter().filter_map(|member| member.observations.certificates.get(&backend.host_and_port));
    let serving = sightings.max_by_key(|validity| validity.seen_at).copied();

    let candidates =
        [("the CA in its caBundle", authority), ("the serving certificate that it last presented", serving)];
    let problems = candidates.into_iter().filter_map(|(subject, validity)| {
        Some((validity?.problem(now)?, format!("{subject} {}", validity?.describe(now))))
    });
    if let Some((kind, message)) = problems.min_by_key(|(kind, _)| kind.severity) {
        run.problems.add(kind.at(&backend.object, &message).revealing(backend.resource));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn cause(lifetime: i64, remaining: i64, seen_ago: i64) -> &'static str {
        let validity = Validity { not_before: remaining - lifetime, not_after: remaining, seen_at: -seen_ago };
        validity.problem(0).map_or("", |kind| kind.cause)
    }

    #[test]
    fn only_an_overdue_renewal_is_an_alarm() {
        assert_eq!(cause(365 * DAY, 61 * DAY, 0), "");
        assert_eq!(cause(365 * DAY, 59 * DAY, 0), CERTIFICATE.cause);
        assert_eq!(cause(90 * DAY, 31 * DAY, 0), "");
        assert_eq!(cause(90 * DAY, 7 * DAY, 0), RENEWAL_DUE.cause);
        assert_eq!(cause(90 * DAY, 4 * DAY, 0), CERTIFICATE.cause);
        assert_eq!(cause(DAY, DAY / 4, 0), "");
        assert_eq!(cause(DAY, 600, 0), CERTIFICATE.cause);
        assert_eq!(cause(DAY, -DAY, 0), CERTIFICATE.cause);
    }

    #[test]
    fn certificate_of_an_old_connection_may_have_been_renewed() {
        assert_eq!(cause(DAY, -DAY, 2 * DAY), "");
        assert_eq!(cause(365 * DAY, 10 * DAY, 300 * DAY), RENEWAL_DUE.cause);
        assert_eq!(cause(365 * DAY, -DAY, 300 * DAY), RENEWAL_DUE.cause);
    }
}
