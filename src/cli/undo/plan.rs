//! Compares the earlier objects with the current ones, and decides what happens to each.

use std::collections::{BTreeMap, HashMap};
use std::time::Duration;

use anyhow::{Context, bail};
use kontiki_api::discovery::{join, split};
use kontiki_api::object::Fields;
use serde::{Serialize, Serializer};
use serde_json::Value;
use tokio::time::{Instant, sleep};

use super::UndoFlags;
use super::rules::{self, NAMESPACES, OWNERS, VOLUMES, is_terminating, owners, uid};
use super::select::{Reason, Selection};
use crate::cli::history::archive::{Archive, Id};
use crate::cli::history::types;
use crate::cli::pool::{Pool, all, escape};
use crate::resources::registry::DEFINITIONS;

const POLL_INTERVAL: Duration = Duration::from_millis(250);
/// Longer chains of owners, and cycles, are created in any order.
const MAX_DEPTH: usize = 16;

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Action {
    Create,
    Overwrite,
    /// The object exists, and gets its owners back.
    Link,
    Unchanged,
    /// A controller creates the object.
    Leave,
    /// A newer object stays.
    Keep,
    /// The object can't come back.
    Skip,
    Failed,
}

impl Action {
    pub fn name(self) -> &'static str {
        match self {
            Action::Create => "create",
            Action::Overwrite => "overwrite",
            Action::Link => "link",
            Action::Unchanged => "unchanged",
            Action::Leave => "leave",
            Action::Keep => "keep",
            Action::Skip => "skip",
            Action::Failed => "failed",
        }
    }

    pub fn writes(self) -> bool {
        matches!(self, Action::Create | Action::Overwrite | Action::Link)
    }
}

impl Serialize for Action {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.serialize_str(self.name())
    }
}

#[derive(Serialize)]
pub struct Step {
    #[serde(flatten)]
    pub id: Id,
    pub action: Action,
    pub note: String,
    /// What to write.
    #[serde(skip)]
    pub object: Value,
    /// The current object.
    #[serde(skip)]
    pub live: Option<Value>,
    /// References to owners that are set at the end, when the owners exist.
    #[serde(skip)]
    pub links: Vec<Value>,
    /// The number of owners above the object.
    #[serde(skip)]
    pub depth: usize,
    #[serde(skip)]
    reason: Reason,
    /// Whether the status is written through a subresource.
    #[serde(skip)]
    has_status: bool,
}

impl Step {
    pub fn path(&self) -> String {
        rules::path(&self.id, self.object.text_at(&["apiVersion"]))
    }

    pub fn decide(&mut self, action: Action, note: impl Into<String>) {
        (self.action, self.note) = (action, note.into());
    }

    pub fn remark(&mut self, note: &str) {
        self.note += if self.note.is_empty() || note.is_empty() { "" } else { "; " };
        self.note += note;
    }

    /// Whether the earlier object still exists, perhaps with changes.
    fn survives(&self) -> bool {
        self.live.as_ref().is_some_and(|live| uid(live) == uid(&self.object) && !is_terminating(live))
    }

    /// The part of an object that an undo compares.
    pub fn content(&self, object: &Value) -> Value {
        let mut object = object.clone();
        for field in ["resourceVersion", "generation", "managedFields", "ownerReferences"] {
            object.take_at(&["metadata", field]);
        }
        if self.has_status {
            object.take_at(&["status"]);
        }
        object
    }
}

pub async fn plan(
    archive: &Archive,
    pool: &Pool<'_>,
    selection: Selection,
    flags: &UndoFlags,
) -> anyhow::Result<Vec<Step>> {
    let mut steps: Vec<Step> = selection.into_iter().map(|(id, (reason, object))| begin(id, reason, object)).collect();
    read(pool, &mut steps, |step| step.id.resource == DEFINITIONS).await?;
    follow_definitions(&mut steps, flags);
    read_settled(pool, &mut steps, flags.timeout).await?;
    steps.iter_mut().filter(|step| step.action == Action::Create).for_each(|step| compare(step, flags));
    follow_volumes(&mut steps);
    let outside = outside_owners(archive, pool, &steps).await?;
    follow_owners(&mut steps, outside);
    steps.retain(|step| step.reason != Reason::Needed || step.action == Action::Create);
    for step in &mut steps {
        step.object.take_at(&["metadata", "resourceVersion"]);
        if step.action == Action::Create {
            let note = rules::prepare_create(&step.id, &mut step.object);
            step.remark(note);
        }
        let keeps_status = rules::needs_status(&step.id) || flags.keep_status && rules::definition(&step.id).is_some();
        if step.has_status && !keeps_status {
            step.object.take_at(&["status"]);
        }
    }
    Ok(steps)
}

/// Decides what follows from the earlier object alone. All other objects begin as `Create`.
fn begin(id: Id, reason: Reason, mut object: Value) -> Step {
    let (action, note) = match rules::obstacle(&id, &object) {
        _ if object.is_null() => (Action::Skip, "this version was purged"),
        _ if rules::is_derived(&id, &object) => (Action::Leave, "its controller creates it"),
        _ if reason == Reason::Contained && is_terminating(&object) => (Action::Skip, "it was being deleted"),
        Some(obstacle) => (Action::Skip, obstacle),
        None => (Action::Create, ""),
    };
    if reason == Reason::Named && is_terminating(&object) {
        eprintln!("warning: the deletion of {id} had already begun, so its contents or dependents may be missing");
    }
    rules::revive(&mut object);
    Step { id, action, note: note.into(), object, live: None, links: Vec::new(), depth: 0, reason, has_status: true }
}

async fn read(pool: &Pool<'_>, steps: &mut [Step], selects: impl Fn(&Step) -> bool) -> anyhow::Result<()> {
    let selected = steps.iter_mut().filter(|step| step.action == Action::Create && selects(step));
    let reads = selected.map(async |step| {
        step.live = pool.get(&step.path()).await.with_context(|| format!("reading {}", step.id))?;
        Ok(())
    });
    all(reads).await.into_iter().collect()
}

/// Reads the current objects once the deletions in progress have ended. A deletion can't be stopped.
async fn read_settled(pool: &Pool<'_>, steps: &mut [Step], timeout: Duration) -> anyhow::Result<()> {
    let deadline = Instant::now() + timeout;
    let is_going = |step: &Step| step.live.as_ref().is_some_and(is_terminating);
    let is_container = |step: &Step| [NAMESPACES, DEFINITIONS].contains(&step.id.resource.as_str());
    // The contents are only read when their containers are gone or stay.
    for containers in [true, false] {
        read(pool, steps, |step| is_container(step) == containers).await?;
        if let Some(step) = steps.iter().find(|step| is_going(step)) {
            eprintln!("waiting until the deletion of {} has ended", step.id);
        }
        while steps.iter().any(is_going) && Instant::now() < deadline {
            sleep(POLL_INTERVAL).await;
            read(pool, steps, is_going).await?;
        }
        if let Some(Step { id, live: Some(live), .. }) = steps.iter().find(|step| is_going(step) && is_container(step))
        {
            bail!("{id} is still being deleted, and waits for {}; repeat the command when it is gone", holders(live));
        }
    }
    Ok(())
}

/// What delays a deletion.
fn holders(object: &Value) -> String {
    let finalizers = ["metadata", "spec"].into_iter().flat_map(|part| object.list_at(&[part, "finalizers"]));
    let finalizers: Vec<_> = finalizers.filter_map(Value::as_str).collect();
    if finalizers.is_empty() { "its grace period".into() } else { format!("the finalizer {}", finalizers.join(", ")) }
}

/// Gives custom objects a version that is served.
fn follow_definitions(steps: &mut [Step], flags: &UndoFlags) {
    let definitions = steps.iter().filter(|step| step.id.resource == DEFINITIONS).map(|step| {
        let is_overwritten = flags.overwrite && step.reason != Reason::Needed;
        let live = step.live.as_ref().filter(|live| !is_terminating(live) && !is_overwritten);
        (step.id.clone(), live.unwrap_or(&step.object)["spec"].clone())
    });
    let definitions: BTreeMap<Id, Value> = definitions.collect();
    for step in steps.iter_mut().filter(|step| step.action == Action::Create) {
        let Some(spec) = rules::definition(&step.id).and_then(|id| definitions.get(&id)) else { continue };
        let own = split(step.object.text_at(&["apiVersion"])).1.to_owned();
        let served = || spec.list_at(&["versions"]).iter().filter(|version| version["served"] == true);
        // Without a webhook, versions differ only in their name.
        let other = served().next().filter(|_| spec["conversion"]["strategy"] != "Webhook");
        match served().find(|version| version["name"] == own).or(other) {
            Some(version) => {
                step.has_status = version.at(&["subresources", "status"]).is_some();
                step.object.set(&["apiVersion"], join(spec.text_at(&["group"]), version.text_at(&["name"])));
            }
            None => step.decide(Action::Skip, format!("its version {own} is not served")),
        }
    }
}

fn compare(step: &mut Step, flags: &UndoFlags) {
    if let Some(live) = step.live.clone().filter(|_| step.survives()) {
        rules::keep_assigned(&step.id, &mut step.object, &live);
    }
    let (action, note) = match &step.live {
        None if step.reason == Reason::Needed => (Action::Create, "other objects need it".into()),
        None => (Action::Create, String::new()),
        Some(live) if is_terminating(live) => (Action::Skip, format!("its deletion waits for {}", holders(live))),
        Some(_) if step.reason == Reason::Needed => (Action::Unchanged, String::new()),
        Some(live) if step.content(live) == step.content(&step.object) => (Action::Unchanged, String::new()),
        Some(live) if !step.survives() && rules::is_placeholder(&step.id, live) => {
            (Action::Create, "it replaces the one that a controller has created".into())
        }
        Some(_) if flags.overwrite && step.survives() => (Action::Overwrite, String::new()),
        Some(_) if flags.overwrite => (Action::Overwrite, "it was created again, and keeps its new uid".into()),
        Some(_) if step.survives() => (Action::Keep, "it has changed; --overwrite takes that back".into()),
        Some(_) => (Action::Keep, "it was created again; --overwrite takes that back".into()),
    };
    step.decide(action, note);
}

/// A claim binds to its volume again if that still refers to the claim's uid, or to no claim.
fn follow_volumes(steps: &mut [Step]) {
    let volumes = steps.iter().enumerate().filter(|(_, step)| step.id.resource == VOLUMES);
    let volumes: BTreeMap<Id, usize> = volumes.map(|(index, step)| (step.id.clone(), index)).collect();
    let mut wanted = Vec::new();
    for index in 0..steps.len() {
        let claim = &steps[index];
        let Some(id) = rules::volume(&claim.id, &claim.object) else { continue };
        let Some(&at) = volumes.get(&id) else { continue };
        if claim.action != Action::Create {
            // An interrupted undo may have created only the claim.
            wanted.extend((claim.survives() && !rules::deletes_data(&steps[at].object)).then_some(at));
            continue;
        }
        let (volume, name) = (&steps[at], &id.name);
        let holder = volume.live.as_ref().map_or("", |live| live.text_at(&["spec", "claimRef", "uid"]));
        let (is_lost, note) = match &volume.live {
            Some(_) if !["", uid(&claim.object)].contains(&holder) => {
                (true, format!("another claim has the volume {name}"))
            }
            Some(live) if is_terminating(live) => (true, format!("the volume {name} is being deleted")),
            Some(live) if rules::deletes_data(live) => {
                (false, format!("the deletion of the volume {name} may have begun"))
            }
            None if volume.reason == Reason::Needed && rules::deletes_data(&volume.object) => {
                (true, format!("the volume {name} was deleted with its contents"))
            }
            _ => (false, String::new()),
        };
        let claim = &mut steps[index];
        claim.remark(&note);
        if is_lost {
            rules::unbind(&mut claim.object);
            claim.remark("the claim gets an empty one");
        } else {
            wanted.push(at);
        }
    }
    for &at in volumes.values().filter(|at| !wanted.contains(at)) {
        if steps[at].reason == Reason::Needed {
            steps[at].action = Action::Unchanged;
        }
    }
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Owner {
    Exists,
    Returns,
    /// A controller creates another in its place.
    Replaced,
    Gone,
}

/// Looks for the owners that are not part of the undo.
async fn outside_owners(archive: &Archive, pool: &Pool<'_>, steps: &[Step]) -> anyhow::Result<HashMap<String, Owner>> {
    let mut references: HashMap<&str, (&Value, &str)> = HashMap::new();
    for step in steps.iter().filter(|step| !matches!(step.action, Action::Leave | Action::Skip)) {
        references
            .extend(owners(&step.object).iter().map(|owner| (owner.text_at(&["uid"]), (owner, &*step.id.namespace))));
    }
    for step in steps.iter().filter(|step| step.action != Action::Skip) {
        references.remove(uid(&step.object));
    }
    if references.is_empty() {
        return Ok(HashMap::new());
    }
    let types = types::current(archive).await?;
    let reads = references.into_iter().map(async |(wanted, (reference, namespace))| {
        let group = split(reference.text_at(&["apiVersion"])).0;
        let found = types.iter().find(|found| found.group == group && found.kind() == reference["kind"]);
        let mut live = None;
        if let Some(found) = found {
            let id = Id::new(&found.table, if found.namespaced { namespace } else { "" }, "");
            let collection = rules::collection(&id, &join(group, &found.version));
            live = pool.get(&format!("{collection}/{}", escape(reference.text_at(&["name"])))).await?;
        }
        let exists = live.is_some_and(|live| uid(&live) == wanted && !is_terminating(&live));
        Ok((wanted.to_owned(), if exists { Owner::Exists } else { Owner::Gone }))
    });
    all(reads).await.into_iter().collect()
}

/// The garbage collector deletes an object whose owners are all gone, so such an object only returns if it is named.
fn follow_owners(steps: &mut [Step], mut known: HashMap<String, Owner>) {
    let places: HashMap<String, usize> =
        steps.iter().enumerate().map(|(at, step)| (uid(&step.object).to_owned(), at)).collect();
    for _ in 0..MAX_DEPTH {
        for at in 0..steps.len() {
            let above = owners(&steps[at].object).iter().filter_map(|owner| places.get(owner.text_at(&["uid"])));
            steps[at].depth = above.map(|owner| MAX_DEPTH.min(steps[*owner].depth + 1)).max().unwrap_or(0);
        }
    }
    steps.sort_by_key(|step| step.depth);
    let learn = |known: &mut HashMap<String, Owner>, step: &Step| {
        let owner = match step.action {
            _ if step.survives() => Owner::Exists,
            Action::Create => Owner::Returns,
            Action::Leave => Owner::Replaced,
            _ => Owner::Gone,
        };
        if known.get(uid(&step.object)) != Some(&Owner::Exists) {
            known.insert(uid(&step.object).to_owned(), owner);
        }
    };
    steps.iter().for_each(|step| learn(&mut known, step));
    for step in steps.iter_mut().filter(|step| step.action.writes() || step.survives()) {
        let state = |owner: &Value| known.get(owner.text_at(&["uid"])).copied().unwrap_or(Owner::Gone);
        let references = owners(&step.object).iter().cloned();
        let (kept, lost): (Vec<_>, Vec<_>) =
            references.partition(|owner| matches!(state(owner), Owner::Exists | Owner::Returns));
        if let Some(owner) = lost.first().filter(|_| step.action.writes()) {
            let name = format!("{}/{}", owner.text_at(&["kind"]), owner.text_at(&["name"]));
            match state(owner) {
                _ if !kept.is_empty() || step.reason != Reason::Contained => {
                    step.remark(&format!("without its owner {name}, which is gone"))
                }
                Owner::Replaced => step.decide(Action::Leave, "its controller creates it"),
                _ => step.decide(Action::Skip, format!("its owner {name} is gone")),
            }
        }
        let waits = kept.iter().any(|owner| state(owner) == Owner::Returns);
        let is_orphan = step.survives() && step.live.as_ref().is_some_and(|live| owners(live).is_empty());
        if matches!(step.action, Action::Unchanged | Action::Keep) && !kept.is_empty() && (waits || is_orphan) {
            step.action = Action::Link;
        }
        step.object.take_at(OWNERS);
        match step.action {
            action if action == Action::Link || action.writes() && waits => step.links = kept,
            _ if kept.is_empty() => {}
            _ => step.object.set(OWNERS, kept),
        }
        learn(&mut known, step);
    }
}
