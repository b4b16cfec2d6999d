//! Prints the results of a comparison as Markdown. A ratio is a column divided by Kontiki's.

use std::collections::BTreeSet;

use super::floors::Floor;
use super::servers::{Contender, REPLICAS};
use super::{Args, rest};
use crate::load::cluster::Report;
use crate::load::memory;

/// Rounds to three significant digits, and groups thousands.
pub fn figure(value: f64) -> String {
    if !value.is_normal() {
        return if value == 0.0 { "0" } else { "-" }.into();
    }
    if value < 0.0 {
        return format!("-{}", figure(-value));
    }
    let magnitude = value.log10().floor() as i32;
    if magnitude < 2 {
        return format!("{value:.0$}", (2 - magnitude) as usize);
    }
    let unit = 10f64.powi(magnitude - 2);
    count(((value / unit).round() * unit) as usize)
}

/// Formats an integer with thousands separators.
pub fn count(number: usize) -> String {
    if number < 1000 { number.to_string() } else { format!("{},{:03}", count(number / 1000), number % 1000) }
}

fn print_header(first: &str, contenders: &[Contender], last: &[&str]) {
    let others = contenders[1..].iter().flat_map(|contender| [contender.name, "ratio"]);
    let cells: Vec<&str> = [first, contenders[0].name].into_iter().chain(others).chain(last.iter().copied()).collect();
    println!("\n| {} |\n|---|{}", cells.join(" | "), "--:|".repeat(cells.len() - 1));
}

/// Formats a table row in which each value after the first is followed by its ratio to the first.
fn ratio_row(name: &str, values: &[f64]) -> String {
    let others = values[1..].iter().map(|value| format!(" {} | {} |", figure(*value), figure(value / values[0])));
    format!("| {name} | {} |{}", figure(values[0]), others.collect::<String>())
}

pub fn print_versions(contenders: &[Contender]) -> anyhow::Result<()> {
    println!("Three replicas of each server and the clients share {} cores.\n", std::thread::available_parallelism()?);
    for contender in contenders {
        println!("- {}: {}", contender.name, contender.versions);
    }
    Ok(())
}

pub fn print_floors(floors: &[Floor]) {
    println!("\n| floor | CPU µs | elapsed µs |\n|---|--:|--:|");
    for Floor { name, cpu, elapsed } in floors {
        println!("| {name} | {} | {} |", figure(cpu.as_secs_f64() * 1e6), figure(elapsed.as_secs_f64() * 1e6));
    }
}

pub fn print_operations_header(contenders: &[Contender], args: &Args) {
    let [clients, objects, watchers] = [args.size.clients, args.size.objects, args.size.watchers].map(count);
    println!("\nµs of CPU time per operation, summed over all server processes. Rounds: {}.", args.operation_rounds());
    println!("{clients} clients, {objects} objects in lists, {watchers} watchers.");
    print_header("work", contenders, &["spread"]);
}

/// Formats each contender's median. Each of the `rounds` has a result per contender. Ratios are taken within a round,
/// because the machine's speed changes between rounds. The last column is the largest spread of any contender.
pub fn operation_row(name: &str, rounds: &[Vec<f64>]) -> String {
    let results: Vec<_> = (0..rounds[0].len()).map(|at| Samples::new(rounds.iter().map(|round| round[at]))).collect();
    let mut row = format!("| {name} | {} |", figure(results[0].median()));
    for (at, result) in results.iter().enumerate().skip(1) {
        let ratios = Samples::new(rounds.iter().map(|round| round[at] / round[0]));
        row += &format!(" {} | {} |", figure(result.median()), figure(ratios.median()));
    }
    format!("{row} {:.0} % |", results.iter().map(Samples::spread).fold(0.0, f64::max) * 100.0)
}

/// One or more values, in ascending order.
struct Samples(Vec<f64>);

impl Samples {
    fn new(values: impl Iterator<Item = f64>) -> Samples {
        let mut values: Vec<f64> = values.collect();
        values.sort_by(f64::total_cmp);
        Samples(values)
    }

    fn median(&self) -> f64 {
        (self.0[(self.0.len() - 1) / 2] + self.0[self.0.len() / 2]) / 2.0
    }

    fn spread(&self) -> f64 {
        (self.0[self.0.len() - 1] - self.0[0]) / self.median()
    }
}

pub(super) fn print_memory(contenders: &[Contender], reports: &[memory::Report]) {
    println!("\n{}", reports[0].title());
    print_header("memory", contenders, &[]);
    for (index, (name, _)) in reports[0].rows().into_iter().enumerate() {
        let values: Vec<f64> = reports.iter().map(|report| report.rows()[index].1.unwrap_or(f64::NAN)).collect();
        println!("{}", ratio_row(name, &values));
    }
}

pub fn print_cluster(contenders: &[Contender], reports: &[Report]) {
    let first = &reports[0];
    let [nodes, pods, watches] = [first.nodes, first.pods, first.watches].map(count);
    println!("\n{nodes} nodes, {pods} pods and {watches} watches, for {:.0} s.", first.seconds);
    print_header("cluster", contenders, &[]);
    let print_with_ratios = |name: &str, value: &dyn Fn(&Report) -> f64| {
        println!("{}", ratio_row(name, &reports.iter().map(value).collect::<Vec<_>>()));
    };
    let print_without_ratios = |name: &str, text: &dyn Fn(&Report) -> String| {
        let others: String = reports[1..].iter().map(|report| format!(" {} | |", text(report))).collect();
        println!("| {name} | {} |{others}", text(first));
    };

    print_with_ratios("cores, all servers", &|report| report.total(|server| server.cores));
    print_with_ratios("cores, busiest process", &|report| {
        report.servers.iter().map(|server| server.cores).fold(0.0, f64::max)
    });
    print_with_ratios("resident MB, all servers", &|report| report.total(|server| server.resident_bytes as f64 / 1e6));
    print_with_ratios("resident MB, largest process", &|report| {
        report.servers.iter().map(|server| server.resident_bytes as f64 / 1e6).fold(0.0, f64::max)
    });
    if first.memory_bytes_per_node.is_some() {
        print_with_ratios("KB for a node's connection and watches", &|report| {
            report.memory_bytes_per_node.unwrap_or(f64::NAN) / 1e3
        });
    }
    print_with_ratios("MB/s written, all servers", &|report| report.total(|server| server.disk_bytes_per_second / 1e6));
    for name in reports.iter().flat_map(Report::latencies).map(|latency| &latency.name).collect::<BTreeSet<_>>() {
        print_with_ratios(&format!("p99 ms, {name}"), &|report| {
            let latency = report.latencies().find(|latency| latency.name == *name);
            latency.map_or(f64::NAN, |latency| latency.p99_seconds * 1e3)
        });
    }
    let churn = format!("pods/s of churn, of {}", figure(first.wanted_pods_per_second));
    print_without_ratios(&churn, &|report| figure(report.pods_per_second));
    print_without_ratios("errors, and writes that reached no watch", &|report| {
        count(report.errors + report.undelivered_writes)
    });
    print_without_ratios("within the SLOs, without errors", &|report| {
        if report.meets_objectives() { "yes" } else { "no" }.into()
    });
    print_without_ratios("cores of the load generator", &|report| figure(report.generator_cores));
    print_with_ratios("leader killed: seconds until all nodes watch again", &|report| {
        report.reconnection.as_ref().and_then(|after| after.seconds).unwrap_or(f64::NAN)
    });
    print_without_ratios("leader killed: nodes that listed, of those that moved", &|report| {
        let text = report.reconnection.as_ref().map(|after| [after.nodes_that_listed, after.nodes].map(count));
        text.map_or("-".into(), |counts| counts.join(" of "))
    });
}

pub fn print_rest(contenders: &[Contender], reports: &[rest::Report]) {
    println!("\nThree nodes, a controller manager and a scheduler at rest, for {:.0} s.", reports[0].seconds);
    print_header("at rest", contenders, &[]);
    let row = |name: &str, value: &dyn Fn(&rest::Report) -> f64| {
        println!("{}", ratio_row(name, &reports.iter().map(value).collect::<Vec<_>>()));
    };
    row("writes a second", &|report| report.writes_per_second);
    row("syncs of the log a second", &|report| report.syncs_per_second.unwrap_or(f64::NAN));
    for index in 0..REPLICAS {
        row(&format!("MB a day, member {}", index + 1), &|report| {
            report.members.get(index).map_or(f64::NAN, |member| (member.measured + member.compaction_bytes) / 1e6)
        });
    }
    row("of those, at most for flushes and compactions", &|report| {
        report.members.iter().map(|member| member.compaction_bytes / 1e6).fold(0.0, f64::max)
    });
}

#[cfg(test)]
mod tests {
    use super::{figure, operation_row};

    #[test]
    fn ratio_ignores_a_machine_that_slows_down_within_one_round() {
        let rounds = [[100.0, 110.0], [100.0, 220.0], [200.0, 220.0]].map(Vec::from);
        assert_eq!(operation_row("get", &rounds), "| get | 100 | 220 | 1.10 | 100 % |");
        assert_eq!(operation_row("get", &[vec![100.0]]), "| get | 100 | 0 % |");
    }

    #[test]
    fn figures_have_three_significant_digits() {
        let figures = [0.0, 0.04567, 1.234, 23.46, 308.4, 2_454.0, 1_043_210.0, -2_454.0, f64::NAN].map(figure);
        assert_eq!(figures, ["0", "0.0457", "1.23", "23.5", "308", "2,450", "1,040,000", "-2,450", "-"]);
    }
}
