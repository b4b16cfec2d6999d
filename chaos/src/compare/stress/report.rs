//! The Markdown table of the stress suite, and the targets that Kontiki's results are checked against.

use std::collections::BTreeMap;
use std::fmt;
use std::time::Duration;

use super::meter::Measurement;
use super::workloads::{DISTANT_POD_BURST, DISTANT_QUOTA_BURST, POD_BURST, QUOTA_BURST, Workload};
use crate::compare::servers::{KONTIKI, KUBE_APISERVER};
use crate::compare::tables::{count, figure};

/// CPU time relative to kube-apiserver's.
const MAX_CPU_RATIO: f64 = 0.5;
/// CPU time at the full size, relative to a tenth of the size.
const MAX_GROWTH: f64 = 15.0;
/// CPU time of a pod burst under a quota, relative to the same burst without one.
const MAX_QUOTA_RATIO: f64 = 3.0;
const MAX_DISTANT_QUOTA_TIME: Duration = Duration::from_secs(3);
/// Compressed response size relative to kube-apiserver's.
const MAX_COMPRESSED_RATIO: f64 = 1.1;
/// The assumed relative error of the idle CPU time that is subtracted from each result.
const IDLE_ERROR: f64 = 0.25;

/// The measurements of one workload on one server, at a tenth of its size and at the full size.
pub struct Outcome {
    pub small: Measurement,
    pub large: Measurement,
}

/// The outcomes of one workload on one server. Never empty.
#[derive(Default)]
struct Rounds(Vec<Outcome>);

impl Rounds {
    fn small(&self) -> &Measurement {
        self.median(|outcome| &outcome.small)
    }

    fn large(&self) -> &Measurement {
        self.median(|outcome| &outcome.large)
    }

    /// The measurement with the median CPU time, or the costlier of the middle two.
    fn median(&self, size: fn(&Outcome) -> &Measurement) -> &Measurement {
        let mut measurements: Vec<_> = self.0.iter().map(size).collect();
        measurements.sort_by_key(|measurement| measurement.cpu);
        measurements[measurements.len() / 2]
    }

    /// The failures of all rounds, because a median must not hide one.
    fn failures(&self) -> impl Iterator<Item = &anyhow::Error> {
        self.0.iter().flat_map(|outcome| outcome.large.failures.iter().chain(&outcome.small.failures))
    }
}

struct Row {
    workload: &'static Workload,
    size: usize,
    /// By server name.
    outcomes: BTreeMap<&'static str, Rounds>,
}

pub struct Report {
    servers: Vec<&'static str>,
    rounds: u32,
    rows: Vec<Row>,
    /// Why workloads could not run.
    errors: Vec<String>,
}

#[derive(Default)]
struct Findings {
    missed: Vec<String>,
    /// Ratios that exceed their target by less than the error of the idle CPU time.
    inconclusive: Vec<String>,
}

impl Findings {
    /// Adds a finding if `measured` used more than `limit` times the CPU time of `reference`, which `label` describes.
    fn check_cpu(&mut self, name: &str, measured: &Measurement, limit: f64, reference: &Measurement, label: &str) {
        if measured.cpu <= reference.cpu.mul_f64(limit) {
            return;
        }
        let finding = format!(
            "`{name}`: {} ms of CPU time is more than {limit} times the {} ms {label}",
            milliseconds(measured.cpu),
            milliseconds(reference.cpu)
        );
        let lowest_measured = measured.cpu.saturating_sub(cpu_error(measured));
        let highest_reference = reference.cpu + cpu_error(reference);
        if lowest_measured > highest_reference.mul_f64(limit) {
            self.missed.push(finding);
        } else {
            self.inconclusive.push(finding);
        }
    }
}

impl Report {
    pub fn new(servers: Vec<&'static str>, rounds: u32) -> Report {
        Report { servers, rounds, rows: Vec::new(), errors: Vec::new() }
    }

    pub fn add(
        &mut self,
        server: &'static str,
        workload: &'static Workload,
        size: usize,
        outcome: anyhow::Result<Outcome>,
    ) {
        let index = self.rows.iter().position(|row| row.workload.name == workload.name).unwrap_or_else(|| {
            self.rows.push(Row { workload, size, outcomes: BTreeMap::new() });
            self.rows.len() - 1
        });
        match outcome {
            Ok(outcome) => self.rows[index].outcomes.entry(server).or_default().0.push(outcome),
            Err(error) => self.errors.push(format!("`{}` on {server}: {error:#}", workload.name)),
        }
    }

    pub fn is_complete(&self) -> bool {
        self.errors.is_empty()
    }

    pub fn meets_targets(&self) -> bool {
        self.findings().missed.is_empty()
    }

    /// Kontiki's measurement of a workload at the full size.
    fn measurement(&self, workload: &str) -> Option<&Measurement> {
        Some(self.rows.iter().find(|row| row.workload.name == workload)?.outcomes.get(KONTIKI)?.large())
    }

    fn findings(&self) -> Findings {
        let mut findings = Findings::default();
        for row in &self.rows {
            let name = row.workload.name;
            let Some(kontiki) = row.outcomes.get(KONTIKI) else { continue };
            if let Some(first) = kontiki.failures().next() {
                findings.missed.push(format!("`{name}`: {} failed, such as {first:#}", kontiki.failures().count()));
            }
            findings.check_cpu(name, kontiki.large(), MAX_GROWTH, kontiki.small(), "for a tenth of the work");

            let Some(upstream) = row.outcomes.get(KUBE_APISERVER) else { continue };
            findings.check_cpu(name, kontiki.large(), MAX_CPU_RATIO, upstream.large(), "of kube-apiserver");
            if let Some((ours, theirs)) = kontiki.large().compressed_bytes.zip(upstream.large().compressed_bytes)
                && ours as f64 > MAX_COMPRESSED_RATIO * theirs as f64
            {
                findings.missed.push(format!(
                    "`{name}`: responses are more than {MAX_COMPRESSED_RATIO} times as large as kube-apiserver's"
                ));
            }
        }

        for (name, baseline) in [(QUOTA_BURST, POD_BURST), (DISTANT_QUOTA_BURST, DISTANT_POD_BURST)] {
            if let Some((limited, free)) = self.measurement(name).zip(self.measurement(baseline)) {
                findings.check_cpu(name, limited, MAX_QUOTA_RATIO, free, "without a quota");
            }
        }
        if self.measurement(DISTANT_QUOTA_BURST).is_some_and(|burst| burst.elapsed > MAX_DISTANT_QUOTA_TIME) {
            findings.missed.push(format!("`{DISTANT_QUOTA_BURST}`: takes longer than {MAX_DISTANT_QUOTA_TIME:?}"));
        }
        findings
    }

    /// One value for each server, separated by slashes.
    fn cell(&self, row: &Row, value: impl Fn(&Rounds) -> String) -> String {
        let values = self.servers.iter().map(|server| row.outcomes.get(server).map_or("-".into(), &value));
        values.collect::<Vec<_>>().join(" / ")
    }

    /// A line for each workload that reports this counter.
    fn counters(&self, label: &str, counter: fn(&Measurement) -> Option<usize>) -> Vec<String> {
        let has_counter = |row: &&Row| row.outcomes.values().any(|outcome| counter(outcome.large()).is_some());
        let line = |row: &Row| {
            let values = self.cell(row, |outcome| counter(outcome.large()).map_or("-".into(), count));
            format!("`{}`: {values} {label}", row.workload.name)
        };
        self.rows.iter().filter(has_counter).map(line).collect()
    }
}

fn cpu_error(measurement: &Measurement) -> Duration {
    measurement.idle_cpu.mul_f64(IDLE_ERROR)
}

fn is_near_idle(measurement: &Measurement) -> bool {
    measurement.cpu < cpu_error(measurement)
}

fn cpu_cell(outcome: &Rounds) -> String {
    if is_near_idle(outcome.large()) {
        return format!("< {}", milliseconds(cpu_error(outcome.large())));
    }
    milliseconds(outcome.large().cpu)
}

fn growth_cell(outcome: &Rounds) -> String {
    if is_near_idle(outcome.large()) || is_near_idle(outcome.small()) {
        return "-".into();
    }
    figure(outcome.large().cpu.div_duration_f64(outcome.small().cpu))
}

fn milliseconds(time: Duration) -> String {
    figure(time.as_secs_f64() * 1e3)
}

fn write_list(out: &mut fmt::Formatter<'_>, title: &str, items: &[String]) -> fmt::Result {
    if !items.is_empty() {
        writeln!(out, "\n{title}:\n")?;
    }
    items.iter().try_for_each(|item| writeln!(out, "- {item}"))
}

impl fmt::Display for Report {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        writeln!(out, "\nEach cell shows {}. Rounds: {}.", self.servers.join(" / "), self.rounds)?;
        writeln!(out, "Growth is the CPU time divided by the CPU time for a tenth of the work.\n")?;
        writeln!(out, "| workload | CPU ms above idle | growth | failed | lease p99, ms | elapsed, s |")?;
        writeln!(out, "|---|--:|--:|--:|--:|--:|")?;
        for row in &self.rows {
            let cells = [
                format!("`{}`: {}", row.workload.name, row.workload.summary.replace("SIZE", &count(row.size))),
                self.cell(row, cpu_cell),
                self.cell(row, growth_cell),
                self.cell(row, |outcome| count(outcome.failures().count())),
                self.cell(row, |outcome| milliseconds(outcome.large().lease_p99)),
                self.cell(row, |outcome| format!("{:.2}", outcome.large().elapsed.as_secs_f64())),
            ];
            writeln!(out, "| {} |", cells.join(" | "))?;
        }

        let mut counters = self.counters("webhook calls", |measurement| measurement.webhook_calls);
        counters.extend(self.counters("compressed bytes", |measurement| measurement.compressed_bytes));
        write_list(out, "Other results", &counters)?;
        write_list(out, "Could not run", &self.errors)?;

        let findings = self.findings();
        write_list(out, "Missed targets", &findings.missed)?;
        write_list(out, "Over a target, but too close to idle to tell", &findings.inconclusive)?;
        if ![KONTIKI, KUBE_APISERVER].iter().all(|server| self.servers.contains(server)) {
            writeln!(out, "\nThe targets that compare Kontiki with kube-apiserver were not checked.")?;
        } else if findings.missed.is_empty() && findings.inconclusive.is_empty() && self.is_complete() {
            writeln!(out, "\nKontiki meets all targets in these workloads.")?;
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::compare::stress::workloads::WORKLOADS;

    fn outcome(small_ms: u64, large_ms: u64) -> Outcome {
        let measurement =
            |ms| Measurement { cpu: Duration::from_millis(ms), compressed_bytes: Some(100), ..Measurement::default() };
        Outcome { small: measurement(small_ms), large: measurement(large_ms) }
    }

    fn workload(name: &str) -> &'static Workload {
        WORKLOADS.iter().find(|workload| workload.name == name).unwrap()
    }

    fn report(kontiki: Outcome) -> Report {
        let mut report = Report::new(vec![KONTIKI, KUBE_APISERVER], 1);
        report.add(KONTIKI, workload(DISTANT_POD_BURST), 250, Ok(outcome(10, 100)));
        report.add(KONTIKI, workload(DISTANT_QUOTA_BURST), 250, Ok(kontiki));
        report.add(KUBE_APISERVER, workload(DISTANT_QUOTA_BURST), 250, Ok(outcome(60, 600)));
        report
    }

    #[test]
    fn every_missed_target_is_named() {
        assert!(report(outcome(20, 299)).to_string().contains("meets all targets"));

        let mut slow = outcome(20, 301);
        slow.small.failures.push(anyhow::anyhow!("504"));
        slow.large.elapsed = Duration::from_secs(4);
        slow.large.compressed_bytes = Some(111);
        let missed = report(slow).findings().missed.join("\n");
        for expected in ["1 failed", "a tenth", "of kube-apiserver", "as large", "without a quota", "longer than 3s"] {
            assert!(missed.contains(expected), "{expected}: {missed}");
        }
    }

    #[test]
    fn cpu_time_is_judged_by_its_median_and_failures_by_every_round() {
        let missed = |first, others: [Outcome; 2]| {
            let mut report = report(first);
            for outcome in others {
                report.add(KONTIKI, workload(DISTANT_QUOTA_BURST), 250, Ok(outcome));
            }
            report.findings().missed.join("\n")
        };
        assert_eq!(missed(outcome(30, 200), [outcome(30, 400), outcome(30, 250)]), "");
        assert!(missed(outcome(30, 350), [outcome(30, 200), outcome(30, 400)]).contains("350 ms"));

        let mut failed = outcome(30, 100);
        failed.large.failures.push(anyhow::anyhow!("504"));
        assert!(missed(failed, [outcome(30, 200), outcome(30, 250)]).contains("1 failed"));
    }

    #[test]
    fn ratio_within_the_idle_error_is_neither_met_nor_missed() {
        let mut noisy = outcome(0, 100);
        noisy.large.idle_cpu = Duration::from_secs(1);
        let report = report(noisy);
        let text = report.to_string();
        assert!(report.meets_targets() && text.contains("too close") && !text.contains("meets all"), "{text}");
    }
}
