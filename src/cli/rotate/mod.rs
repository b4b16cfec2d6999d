//! `kontiki rotate`: replaces the cluster's keys while it runs, as planned or in an emergency.
//!
//! The server does the work, in `kontiki_operations::keys::rotation`. This command posts a step, and polls the rotation status
//! ([`Shown`]) until the members have *followed*, that is, applied the step. A *holder* is a member or client that a key's next
//! phase waits for. A *waiver* stops waiting for a holder.

mod cutoff;
mod emergency;
mod output;

use std::time::{Duration, Instant};

use anyhow::{Context, ensure};
use clap::builder::PossibleValuesParser;
use clap::{Args, Subcommand};
use http::Method;
use kontiki_pki::inventory::{DATA_KEYS, Kind};
use kontiki_pki::kubeconfig::Kubeconfig;
use kontiki_pki::rotation::Phase;
use serde_json::json;

use self::emergency::Emergency;
pub(crate) use self::output::reminder;
use super::revoke::{ClientFlags, Parameters, request, with_query};
use kontiki_console::connection::{Cluster, Request};
use kontiki_operations::keys::rotation::{PATH, STALL_TIMEOUT, Shown, ShownKey, ShownMember};

/// How long to wait for the reachable members to follow a step. It includes time to generate keys again.
const FOLLOW_TIMEOUT: Duration = Duration::from_secs(60);
const POLL_INTERVAL: Duration = Duration::from_millis(100);

#[derive(Args)]
#[command(after_help = "\
    A rotation makes the cluster trust both keys, then signs with the new one, and drops the old one when you finish \
    it. \
    No replica restarts. Every command prints a checklist, and ends with the next step.\n\n\
    Examples:\n  \
    kontiki rotate start all\n  \
    # Do the next step that it shows, and repeat\n  \
    kontiki rotate status\n  \
    kontiki rotate finish\n  \
    # On n1, after n3 was stolen\n  \
    kontiki rotate emergency --keep n1,n2")]
pub struct RotateCommand {
    #[command(subcommand)]
    command: Command,
}

#[derive(Subcommand)]
enum Command {
    /// Create new keys, and start signing with them once all members trust them
    Start(Start),
    /// Show the rotation checklist and the next step
    Status(ClientFlags),
    /// Take items off the checklist, because you have done them or they don't apply
    Dismiss(Dismiss),
    /// Drop each old key that no client needs anymore. Exits with 1 if an old key remains
    Finish(CutoffFlags),
    /// Go back to the old keys. If the new keys are already in use, follow the checklist and finish as usual
    Abort(ClientFlags),
    /// Stop serving clients that trust only an old CA
    EndCrossSigning(CutoffFlags),
    /// Reverse end-cross-signing. Possible until the old CA expires, but not after an emergency
    ResumeCrossSigning(ClientFlags),
    /// After a theft or a leak: replace all keys at once, and remove the members that you don't keep
    Emergency(Emergency),
}

#[derive(Args)]
struct Start {
    /// Keys to rotate
    #[arg(required = true, value_parser = PossibleValuesParser::new(Kind::ALL.map(Kind::name).into_iter().chain([DATA_KEYS, "all"])))]
    keys: Vec<String>,
    #[command(flatten)]
    waivers: Waivers,
}

#[derive(Args)]
struct Waivers {
    /// Don't wait for this client or member, named as in `kontiki rotate status`. A client may lose access. Can be
    /// repeated
    #[arg(long, value_name = "holder")]
    waive: Vec<String>,
    #[command(flatten)]
    common: ClientFlags,
}

/// The flags of a step that can cut off clients.
#[derive(Args)]
struct CutoffFlags {
    /// Don't ask for confirmation. The command only asks at a terminal
    #[arg(short, long)]
    yes: bool,
    #[command(flatten)]
    waivers: Waivers,
}

#[derive(Args)]
struct Dismiss {
    /// Item names, as shown by `kontiki rotate status`
    #[arg(required = true)]
    items: Vec<String>,
    /// Put the items back on the checklist
    #[arg(long)]
    undo: bool,
    #[command(flatten)]
    common: ClientFlags,
}

impl Waivers {
    fn parameters(&self) -> Parameters {
        self.waive.iter().map(|holder| ("waive", holder.clone())).collect()
    }
}

pub fn run(command: RotateCommand) -> anyhow::Result<()> {
    match command.command {
        Command::Start(Start { keys, waivers }) => {
            let parameters = keys.into_iter().map(|key| ("key", key)).chain(waivers.parameters()).collect();
            take_step(&waivers.common.connection.cluster()?, &waivers.common, "start", parameters).map(drop)
        }
        Command::Status(common) => {
            print(&common, &fetch(&common.connection.cluster()?)?);
            Ok(())
        }
        Command::Dismiss(Dismiss { items, undo, common }) => {
            let cluster = common.connection.cluster()?;
            require_checklist(&cluster, "dismiss")?;
            let parameters = items.into_iter().map(|item| ("item", item)).chain(undo.then(|| ("undo", "true".into())));
            post(&cluster, "dismiss", parameters.collect())?;
            print(&common, &fetch(&cluster)?);
            Ok(())
        }
        Command::Finish(flags) => finish(&flags),
        Command::Abort(common) => take_step(&common.connection.cluster()?, &common, "abort", Vec::new()).map(drop),
        Command::EndCrossSigning(flags) => {
            let common = &flags.waivers.common;
            let cluster = common.connection.cluster()?;
            cutoff::review_end_of_cross_signing(&fetch(&cluster)?, &flags)?;
            take_step(&cluster, common, "end-cross-signing", flags.waivers.parameters()).map(drop)
        }
        Command::ResumeCrossSigning(common) => {
            let cluster = common.connection.cluster()?;
            require_checklist(&cluster, "resume-cross-signing")?;
            take_step(&cluster, &common, "resume-cross-signing", Vec::new()).map(drop)
        }
        Command::Emergency(flags) => emergency::run(&flags),
    }
}

fn fetch(cluster: &Cluster) -> anyhow::Result<Shown> {
    request(cluster, Request::get(PATH))
}

fn fetch_brief(cluster: &Cluster) -> anyhow::Result<Shown> {
    request(cluster, Request::get(format!("{PATH}?brief=true")))
}

/// Fails if the replica's release predates the checklist, and so doesn't know `step`.
fn require_checklist(cluster: &Cluster, step: &str) -> anyhow::Result<()> {
    let status = fetch_brief(cluster)?;
    ensure!(
        status.checklist.is_some(),
        "{} runs a release without `rotate {step}`: upgrade all replicas first",
        status.replica
    );
    Ok(())
}

fn step_path(step: &str, mut parameters: Parameters) -> String {
    parameters.push(("brief", "true".into()));
    with_query(&format!("{PATH}/{step}"), parameters)
}

fn post(cluster: &Cluster, step: &str, parameters: Parameters) -> anyhow::Result<Shown> {
    request(cluster, Request::write(Method::POST, step_path(step, parameters), "kontiki rotate status"))
}

/// Whether nothing more happens until the operator acts, or time passes.
fn is_settled(status: &Shown) -> bool {
    let can_follow = |member: &ShownMember| member.is_reachable && !member.is_stuck;
    let will_move_by_itself = |holder: &String| {
        status.members.iter().any(|member| can_follow(member) && *holder == format!("member/{}", member.name))
    };
    // A key in the trust phase is only at rest while it waits for holders that can't move by themselves.
    let is_advancing = |key: &ShownKey| {
        key.phase == Phase::Trust && (key.waits_for.is_empty() || key.waits_for.keys().any(will_move_by_itself))
    };

    let is_emergency_advancing = status.is_emergency && status.keys.iter().all(|key| key.phase != Phase::Trust);
    let is_member_catching_up = status.members.iter().any(|member| !member.is_current && can_follow(member));
    !status.keys.iter().any(is_advancing) && !is_emergency_advancing && !is_member_catching_up
}

/// Polls until the reachable members have followed or [`FOLLOW_TIMEOUT`] has passed, and returns the last status.
/// The kubeconfig is read for every request, because a replica reissues it during a rotation.
fn wait_until_settled(cluster: &Cluster, kubeconfig: impl Fn() -> anyhow::Result<Kubeconfig>) -> anyhow::Result<Shown> {
    let deadline = Instant::now() + FOLLOW_TIMEOUT;
    let mut settled_since = None;
    loop {
        let reload = || kubeconfig().map(|reissued| cluster.use_credentials(reissued));
        // Poll the brief status, and fetch the full one only when it looks final.
        let status = reload().and_then(|()| fetch_brief(cluster));
        let status =
            if status.as_ref().is_ok_and(is_settled) { reload().and_then(|()| fetch(cluster)) } else { status };
        let settled = status.as_ref().ok().filter(|status| is_settled(status));
        settled_since = settled.map(|_| settled_since.unwrap_or_else(Instant::now));

        // An unreachable member that hasn't followed gets `STALL_TIMEOUT` to come back.
        let has_waited = settled_since.is_some_and(|since| since.elapsed() >= STALL_TIMEOUT);
        let misses_nobody =
            |status: &Shown| status.members.iter().all(|member| member.is_current || member.is_reachable);
        if has_waited || settled.is_some_and(misses_nobody) || Instant::now() >= deadline {
            return status.context("the step was taken, but its outcome is unknown. See `kontiki rotate status`");
        }
        std::thread::sleep(POLL_INTERVAL);
    }
}

/// Posts a step, waits for the members and prints the status. Fails unless all reachable members have followed.
fn take_step(cluster: &Cluster, common: &ClientFlags, step: &str, parameters: Parameters) -> anyhow::Result<Shown> {
    cluster.use_credentials(common.connection.read_kubeconfig()?);
    post(cluster, step, parameters)?;
    let status = wait_until_settled(cluster, || common.connection.read_kubeconfig())?;
    print(common, &status);
    let is_stuck = status.members.iter().any(|member| member.is_reachable && member.is_stuck);
    ensure!(is_settled(&status) && !is_stuck, "not all members have applied this step yet. They keep retrying");
    Ok(status)
}

fn finish(flags: &CutoffFlags) -> anyhow::Result<()> {
    let waivers = &flags.waivers;
    let read = || waivers.common.connection.read_kubeconfig();
    let cluster = waivers.common.connection.cluster()?;
    let before = fetch(&cluster)?;
    cutoff::note_unused_waivers(&before, &waivers.waive);
    cutoff::review_finish(&before, flags)?;

    // A waiver may also end the trust phase, which takes a step of its own.
    if !waivers.waive.is_empty() && before.keys.iter().any(|key| key.phase == Phase::Trust) {
        post(&cluster, "finish", waivers.parameters())?;
        // The clients of a key are only known once its replacement signs.
        let between = wait_until_settled(&cluster, read)?;
        if between
            .keys
            .iter()
            .zip(&before.keys)
            .any(|(now, earlier)| now.phase == Phase::Issue && earlier.phase == Phase::Trust)
        {
            cutoff::review_finish(&between, flags)?;
        }
    }
    let status = take_step(&cluster, &waivers.common, "finish", waivers.parameters())?;
    let unfinished =
        Vec::from_iter(status.keys.iter().filter(|key| key.phase != Phase::Done).map(|key| key.name.name())).join(", ");
    ensure!(
        unfinished.is_empty(),
        "the old keys of {unfinished} stay, because they are still needed. Do the next step above, or give up on a client with --waive"
    );
    Ok(())
}

fn print(common: &ClientFlags, status: &Shown) {
    common.output.print(&output::describe(status), &json!(status));
}

/// Like [`print`], but the text begins with a notice.
fn print_after(common: &ClientFlags, notice: &str, status: &Shown) {
    common.output.print(&format!("{notice}\n\n{}", output::describe(status)), &json!(status));
}
