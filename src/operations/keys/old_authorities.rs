//! Reports a replaced CA that expires while clients still depend on it. Such a CA is no longer in `ca.crt`, where the members check
//! expiry dates, but its client certificates and its cross certificate stop working with it.

use kontiki_api::time::Time;
use kontiki_auth::holders::records;
use kontiki_pki::dates::{DAY, RENEW_BEFORE};
use kontiki_pki::inventory::Kind;
use kontiki_pki::pem;
use kontiki_pki::rotation::{Member, Phase, Rotation, Slot};
use kontiki_pki::x509::Certificate;
use kontiki_storage::View;

use super::holders::unseen_nodes;
use crate::status::finding::{CROSS_SIGNING_EXPIRES, Finding, OLD_CA_EXPIRES};

const HORIZON_SECONDS: i64 = RENEW_BEFORE.as_secs() as i64;
const CRITICAL_SECONDS: i64 = 7 * DAY.as_secs() as i64;

pub(super) fn findings(view: &View, rotation: &Rotation, members: &[Member]) -> Vec<Finding> {
    let now = Time::now().seconds;
    let mut findings = Vec::new();
    for (&kind, slot) in rotation.slots.iter().filter(|(_, slot)| slot.phase != Phase::Trust) {
        let expiry = parse(&slot.old).map(|old| old.not_after).filter(|expiry| expiry - now < HORIZON_SECONDS);
        if let Some(expiry) = expiry
            && let Some(holder) = first_dependent(view, rotation, kind, members, now)
        {
            let verb = if expiry < now { "expired" } else { "expires" };
            let message = format!("the old {kind} {verb} at {}, and {holder} still needs it", Time::from_unix(expiry));
            findings.push(OLD_CA_EXPIRES.at("", message).about(kind).critical_if(expiry - now < CRITICAL_SECONDS));
        } else if let Some(expiry) = cross_signing_expiry(slot, now).filter(|_| kind != Kind::PeerCa) {
            let message = format!("clients that trust only the old {kind} lose access at {}", Time::from_unix(expiry));
            findings.push(CROSS_SIGNING_EXPIRES.at("", message).about(kind));
        }
    }
    findings
}

fn parse(text: &str) -> Option<Certificate> {
    Certificate::parse(pem::chain(text).first()?).ok()
}

/// A holder that is known to need the old CA.
fn first_dependent(view: &View, rotation: &Rotation, kind: Kind, members: &[Member], now: i64) -> Option<String> {
    let slot = rotation.slots.get(&kind).filter(|slot| slot.phase == Phase::Issue)?;
    if kind == Kind::PeerCa {
        return members.iter().find(|member| !member.has(slot)).map(Member::holder);
    }
    let recorded = records::unmoved(view, slot, now).map(|(holder, _)| holder.to_owned());
    let unseen = unseen_nodes(view).filter(|_| kind == Kind::Ca).map(|(holder, _)| holder);
    recorded.chain(unseen).find(|holder| !records::is_waived(view, rotation, holder))
}

/// The next expiry within the horizon among the CAs that cross-sign the current one.
fn cross_signing_expiry(slot: &Slot, now: i64) -> Option<i64> {
    let issuers = Vec::from_iter(slot.chain_of(&slot.new).iter().filter_map(|cross| Some(parse(cross)?.issuer_name)));
    let authorities = slot.all().filter_map(parse).filter(|authority| issuers.contains(&authority.subject_name));
    authorities
        .map(|authority| authority.not_after)
        .filter(|expiry| (now..now + HORIZON_SECONDS).contains(expiry))
        .min()
}
