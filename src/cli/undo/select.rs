//! Chooses the moment of an undo, and reads the objects of that moment that belong to it.

use std::collections::{BTreeMap, BTreeSet, HashMap};

use anyhow::Context;
use kontiki_api::discovery::table_of;
use kontiki_api::object::Fields;
use kontiki_api::time::Time;
use serde_json::Value;

use super::rules::{self, NAMESPACES, owners, uid};
use crate::cli::history::archive::{Archive, Id, Listing, MAX_CHANGES, Version, moment_before};
use crate::resources::registry::DEFINITIONS;

/// Why an object is part of an undo.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Reason {
    Named,
    /// It is in a named namespace, of a named definition, or a dependent of another object.
    Contained,
    /// It is the namespace, definition or volume of another object, and only matters if it is missing.
    Needed,
}

/// The objects as they were. A purged one is null.
pub type Selection = BTreeMap<Id, (Reason, Value)>;

/// The moment before the first of the objects began to be deleted, by itself or with its namespace or definition.
pub async fn before_deletion(archive: &Archive, targets: &[Id]) -> anyhow::Result<Time> {
    let mut moments = Vec::new();
    for target in targets {
        let page = changes(archive, target).await?;
        let (began, _) = deletions(&page).pop().with_context(|| {
            let since = page.text_at(&["completeSince"]);
            format!("{target} has not been deleted since {since}; --at goes back to an earlier version")
        })?;
        moments.push(moment_before(began)?);
        let time = |change: &Value| change.text_at(&["time"]).to_owned();
        for container in rules::containers(target) {
            for (first, last) in deletions(&changes(archive, &container).await?) {
                if time(first) < time(began) && last.is_none_or(|last| time(began) <= time(last)) {
                    moments.push(moment_before(first)?);
                }
            }
        }
    }
    moments.into_iter().min().context("no object is named")
}

/// The longest history of any replica, because a shorter one may begin during the deletion.
async fn changes(archive: &Archive, id: &Id) -> anyhow::Result<Value> {
    archive.changes(id, &Listing { limit: MAX_CHANGES, ..Listing::default() }, |_| false).await
}

/// The first change of each deletion of an object, and the last one unless finalizers still hold the object.
fn deletions(page: &Value) -> Vec<(&Value, Option<&Value>)> {
    let mut deletions: Vec<(&Value, Option<&Value>)> = Vec::new();
    for change in page.list_at(&["changes"]) {
        let (verb, last) = (change.text_at(&["verb"]), Some(change).filter(|change| change["type"] == "DELETED"));
        match deletions.last_mut() {
            Some((_, open @ None)) => *open = last,
            _ if last.is_some() || verb.starts_with("delete") || verb == "create/eviction" => {
                deletions.push((change, last));
            }
            _ => {}
        }
    }
    deletions
}

pub async fn select(archive: &Archive, targets: &[Id], at: Time) -> anyhow::Result<Selection> {
    let mut selection = Selection::new();
    for target in targets {
        let version = archive.object(target, at, false).await?;
        let version = version.with_context(|| format!("{target} did not exist at {}", at.to_micro_string()))?;
        selection.insert(version.id, (Reason::Named, version.object));
    }
    let candidates = candidates(archive, targets, at).await?;
    add_contained(&mut selection, targets, candidates);

    let needs = selection.iter().flat_map(|(id, (_, object))| rules::containers(id).chain(rules::volume(id, object)));
    let needs: BTreeSet<Id> = needs.filter(|id| !selection.contains_key(id)).collect();
    for resource in needs.iter().map(|id| &id.resource).collect::<BTreeSet<_>>() {
        let found = archive.objects(&scope(&needs, resource), at, false, |version| needs.contains(&version.id)).await?;
        selection.extend(found.into_iter().map(|version| (version.id, (Reason::Needed, version.object))));
    }

    // Only an undo with secrets needs the permission to read them.
    let secrets: BTreeSet<Id> = selection.keys().filter(|id| id.resource == "secrets").cloned().collect();
    if !secrets.is_empty() {
        let scope = scope(&secrets, "secrets");
        let found = archive.objects(&scope, at, true, |version| secrets.contains(&version.id));
        let mut found: BTreeMap<_, _> = found.await?.into_iter().map(|version| (version.id, version.object)).collect();
        for (id, (_, object)) in selection.iter_mut().filter(|(id, _)| secrets.contains(id)) {
            *object = found.remove(id).unwrap_or_default();
        }
    }
    Ok(selection)
}

/// The narrowest query for those objects that are of a resource.
fn scope(ids: &BTreeSet<Id>, resource: &str) -> Id {
    let ids = || ids.iter().filter(|id| id.resource == resource);
    let common = |part: fn(&Id) -> &str| ids().map(part).reduce(|a, b| if a == b { a } else { "" }).unwrap_or_default();
    Id::new(resource, common(|id| &id.namespace), if ids().count() == 1 { common(|id| &id.name) } else { "" })
}

fn contains(target: &Id, id: &Id) -> bool {
    match target.resource.as_str() {
        NAMESPACES => id.namespace == target.name,
        DEFINITIONS => id.resource == table_of(&target.name),
        // They are deleted with their service.
        "services" => id.resource == "endpoints" && (&id.namespace, &id.name) == (&target.namespace, &target.name),
        _ => false,
    }
}

/// The contents of the targets, and all objects that may depend on them.
async fn candidates(archive: &Archive, targets: &[Id], at: Time) -> anyhow::Result<Vec<Version>> {
    let within = targets.iter().map(|id| if id.resource == NAMESPACES { &*id.name } else { &*id.namespace });
    let mut namespaces: BTreeSet<&str> = within.collect();
    if namespaces.contains("") {
        namespaces = [""].into();
    }
    let keeps = |version: &Version| {
        !owners(&version.object).is_empty() || targets.iter().any(|target| contains(target, &version.id))
    };
    let mut candidates = Vec::new();
    for namespace in namespaces {
        candidates.extend(archive.objects(&Id::new("", namespace, ""), at, false, keeps).await?);
    }
    Ok(candidates)
}

fn add_contained(selection: &mut Selection, targets: &[Id], mut candidates: Vec<Version>) {
    let mut dependents: HashMap<String, Vec<usize>> = HashMap::new();
    let mut pending = Vec::new();
    for (index, Version { id, object }) in candidates.iter().enumerate() {
        for owner in owners(object) {
            dependents.entry(owner.text_at(&["uid"]).to_owned()).or_default().push(index);
        }
        pending.extend(targets.iter().any(|target| contains(target, id)).then_some(index));
    }
    pending.extend(selection.values().filter_map(|(_, object)| dependents.remove(uid(object))).flatten());
    while let Some(index) = pending.pop() {
        let Version { id, object } = &mut candidates[index];
        if !selection.contains_key(id) {
            pending.extend(dependents.remove(uid(object)).unwrap_or_default());
            selection.insert(id.clone(), (Reason::Contained, object.take()));
        }
    }
}
