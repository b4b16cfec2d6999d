//! The cluster-wide fields of the status. Earlier releases send these fields but no findings, so `kontiki status` uses this type
//! too, to derive the findings itself.

use std::fmt;

use kontiki_backup::sender::Report;
use kontiki_store::quota::{self, Pressure};
use serde::{Deserialize, Serialize};

use super::directories::{self, BackupDirectory};
use super::finding::{
    BEHIND, DIVIDED, Finding, MEMORY_SHORT, RELEASE_WAITS, SETTINGS_DIFFER, STRANDED, UNSHARED, VIRTUAL_IP,
};
use super::witness::SleepingWitness;
use crate::release::report as release;
use crate::settings::{BACKUP, Difference, Published, Values};
use crate::{Server, virtual_ip};

#[derive(Default, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct Summary {
    /// The replicas that lack entries which the witness has purged.
    pub stranded: Vec<String>,
    /// `None` unless a voting witness has `--witness-sleep`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub sleeping_witness: Option<SleepingWitness>,
    /// Sent among the findings.
    #[serde(skip)]
    pub(super) new_witness_fault: Option<Finding>,
    feature_level: u32,
    kubernetes: Option<release::Report>,
    pub backup: Option<Report>,
    /// The distinct directories that the replicas find at the backup's path. `None` in earlier releases, which don't compare them.
    backup_directories: Option<Vec<BackupDirectory>>,
    memory: Option<quota::Report>,
    settings: Values,
    setting_differences: Vec<Difference>,
    #[serde(rename = "virtualIP")]
    pub virtual_ip: Option<virtual_ip::State>,
}

impl Summary {
    /// `silent` are the members that have just failed to answer.
    pub(crate) fn of(server: &Server, silent: &[&str]) -> Summary {
        let replica = &server.context.replica;
        let view = server.context.replica.store().view();
        let (published, setting_differences) = Published::of(replica);
        let backup = server.status.backup.load_full();
        let recorded = backup.as_ref().map(|backup| backup.directories(&view)).unwrap_or_default();
        let sites = server.status.reports.sites(&replica.members());
        Summary {
            stranded: replica.stranded(),
            sleeping_witness: SleepingWitness::seen_by(replica),
            new_witness_fault: None,
            feature_level: replica.store().level(),
            kubernetes: Some(release::Report::of(&server.context)),
            backup: backup.and_then(|backup| backup.report(&view)),
            backup_directories: Some(directories::distinct(&recorded, &sites)),
            memory: Some(server.context.quota.report(&view)),
            settings: published.agreed,
            setting_differences,
            virtual_ip: virtual_ip::diagnose(server, silent),
        }
    }

    fn is_backup_divided(&self) -> bool {
        self.setting_differences.iter().any(|difference| BACKUP.contains(&difference.setting.as_str()))
    }

    /// What each backup directory holds, if there are several.
    fn unshared_directories(&self) -> Option<String> {
        let directories = self.backup_directories.as_ref().filter(|directories| directories.len() > 1)?;
        Some(directories.iter().map(ToString::to_string).collect::<Vec<_>>().join("; "))
    }

    /// A warning if a replica needs entries that the witness has purged, so that only the other replica can catch it up.
    pub fn no_redundancy(&self) -> Option<String> {
        let names = self.stranded.join(", ");
        (!names.is_empty()).then(|| {
            format!(
                "There is no redundancy until {names} has caught up: the witness has purged the missing log entries."
            )
        })
    }

    pub fn findings(&self) -> Vec<Finding> {
        let mut findings = Vec::from_iter(self.no_redundancy().map(|text| STRANDED.at("", text)));
        findings.extend(self.sleeping_witness.iter().flat_map(SleepingWitness::findings));
        findings.extend(self.new_witness_fault.clone());
        for problem in self.virtual_ip.iter().flat_map(|state| &state.problems) {
            let finding = VIRTUAL_IP.at(&problem.member, format!("the virtual IP has a problem. {}", problem.message));
            findings.push(finding.because(problem.cause.as_str()).critical_if(problem.is_outage()));
        }
        let late = self.backup.iter().filter(|report| report.is_late());
        findings.extend(late.map(|report| BEHIND.at("", format!("the backup is behind: {report}"))));
        if self.is_backup_divided() {
            findings.push(
                DIVIDED.at("", "the backup depends on which replica sends it, because their flags or keys differ"),
            );
        } else if let Some(contents) = self.unshared_directories() {
            findings.push(UNSHARED.at("", format!("the replicas don't share one backup directory: {contents}")));
        }
        for report in self.memory.iter().filter(|report| report.usage.pressure() > Pressure::Low) {
            findings
                .push(MEMORY_SHORT.at("", report.to_string()).critical_if(report.usage.pressure() == Pressure::Full));
        }
        for difference in &self.setting_differences {
            let message = format!("the members differ in a setting that must agree: {difference}");
            findings.push(SETTINGS_DIFFER.at("", message).about(&difference.setting));
        }
        findings
            .extend(self.kubernetes.iter().flat_map(release::Report::waiting).map(|text| RELEASE_WAITS.at("", text)));
        findings
    }
}

/// Prints one line per subsystem, except for subsystems that a finding already describes.
impl fmt::Display for Summary {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let level = self.feature_level;
        let members = self.kubernetes.iter().flat_map(|release| &release.members);
        let capping = members.filter(|member| member.max_feature_level == Some(level));
        match capping.map(|member| member.name.as_str()).collect::<Vec<_>>().join(", ").as_str() {
            "" => writeln!(f, "Feature level {level}: the newest format that all replicas support")?,
            names => writeln!(f, "Feature level {level}: held by --max-feature-level of {names}")?,
        }
        if let Some(release) = &self.kubernetes {
            writeln!(f, "{release}")?;
        }
        // The changes may have gone to another location than this replica's, or with another key.
        let is_in_one_place = !self.is_backup_divided() && self.unshared_directories().is_none();
        if let Some(report) = self.backup.as_ref().filter(|report| !report.is_late() && is_in_one_place) {
            let scope = if self.backup_directories.is_some() { "" } else { "as its sender sees it, " };
            writeln!(f, "Backup: {scope}{report}")?;
        }
        if let Some(report) = self.memory.as_ref().filter(|report| report.usage.pressure() == Pressure::Low) {
            writeln!(f, "Memory: {report}")?;
        }
        self.virtual_ip.iter().flat_map(virtual_ip::State::each).try_for_each(|state| writeln!(f, "{state}"))
    }
}
