//! Collects the replicas' virtual IP reports from their Leases, for the diagnosis in the status and the metrics.

use kontiki_store::decode_stored;
use kontiki_virtual_ip::report::Report;
pub use kontiki_virtual_ip::status::State;

use super::Server;

/// The key prefix of the replicas' Leases.
pub const LEASES: &str = "leases.coordination.k8s.io/kube-system/apiserver-";

/// Diagnoses the virtual IP from the reports of the healthy replicas that serve the API. `silent` names further members to leave
/// out, because they didn't answer a status request. Returns `None` without a quorum, or if no such replica has a virtual IP.
pub fn diagnose(server: &Server, silent: &[&str]) -> Option<State> {
    let replica = &server.context.replica;
    if !replica.has_quorum() {
        return None;
    }

    let view = replica.store().view();
    let leases = view.prefix(LEASES).filter_map(|record| decode_stored(record).ok());
    let reports: Vec<Report> = leases.flat_map(|lease| Report::from_lease(&lease)).collect();

    let problems = replica.problems();
    let mut members = replica.members();
    members.retain(|info| {
        let name = info.member.name.as_str();
        let is_healthy = !silent.contains(&name) && problems.iter().all(|problem| problem.member != name);
        is_healthy && !info.is_witness() && !server.status.reports.only_votes(info.id)
    });
    let names = members.iter().map(|info| (info.id, info.member.name.as_str())).collect();
    State::diagnose(&reports, &names)
}
