//! Finds the resource that a user means, by the names that kubectl accepts. Deleted definitions count too.

use anyhow::{Context, bail};
use http::Method;
use kontiki_api::discovery::{ALL_VERSIONS, table_of};
use kontiki_api::object::Fields;
use serde_json::Value;

use super::archive::{Archive, Id, Listing, MAX_CHANGES, moment_before};
use crate::cli::pool::{Pool, code};
use crate::resources::registry::DEFINITIONS;

const DISCOVERY: &str = "application/json;g=apidiscovery.k8s.io;v=v2;as=APIGroupDiscoveryList";

#[derive(Clone)]
pub struct Type {
    pub table: String,
    pub namespaced: bool,
    pub group: String,
    pub version: String,
    /// Plural, singular, kind and short names.
    names: Vec<String>,
}

impl Type {
    pub fn kind(&self) -> &str {
        &self.names[2]
    }

    /// Whether `NAME`, `NAME.GROUP` or `NAME.VERSION.GROUP` means this type. The beginning of a group is enough.
    fn is_called(&self, text: &str) -> bool {
        let (name, group) = text.split_once('.').unwrap_or((text, ""));
        let group = group.strip_prefix(&format!("{}.", self.version)).unwrap_or(group);
        self.names.iter().any(|own| own.eq_ignore_ascii_case(name)) && self.group.starts_with(group)
    }
}

/// Reads `KIND` or `KIND/NAME`. A named object is in the namespace of the kubeconfig, unless one is given.
pub async fn identify(archive: &Archive, text: &str, namespace: Option<&str>) -> anyhow::Result<Id> {
    let (kind, name) = text.split_once('/').unwrap_or((text, ""));
    if kind.is_empty() || text.ends_with('/') || name.contains('/') {
        bail!("{text:?} is not of the form KIND/NAME");
    }
    let found = resolve(archive, kind).await?;
    let access = archive.access();
    let namespace = match namespace {
        _ if !found.namespaced => "",
        None if !name.is_empty() => access.options.namespace.as_deref().unwrap_or("default"),
        given => given.unwrap_or_default(),
    };
    Ok(Id::new(&found.table, namespace, name))
}

/// Built-in types take precedence over custom ones, and these over deleted ones.
async fn resolve(archive: &Archive, text: &str) -> anyhow::Result<Type> {
    if let Some(found) = builtin().find(|found| found.is_called(text)) {
        return Ok(found);
    }
    if let Some(found) = current(archive).await?.into_iter().find(|found| found.is_called(text)) {
        return Ok(found);
    }
    let listing = Listing { limit: MAX_CHANGES, ..Listing::default() };
    let page = archive.changes(&Id::new(DEFINITIONS, "", ""), &listing, |_| false).await?;
    for change in page.list_at(&["changes"]).iter().rev().filter(|change| change["type"] == "DELETED") {
        let id = Id::new(DEFINITIONS, "", change.text_at(&["name"]));
        let definition = archive.object(&id, moment_before(change)?, false).await?;
        let mut types = definition.iter().flat_map(|definition| defined(&definition.object));
        if let Some(found) = types.find(|found| found.is_called(text)) {
            return Ok(found);
        }
    }
    bail!("the cluster has no resource type {text:?}, and its history has no such definition")
}

/// The built-in types and those that the cluster serves, preferred versions first.
pub async fn current(archive: &Archive) -> anyhow::Result<Vec<Type>> {
    let served = match served(&Pool::new(&archive.access())).await {
        // The archive finds a replica that answers.
        Err(error) if code(&error).is_none() => {
            archive.changes(&Id::default(), &Listing { limit: 1, ..Listing::default() }, |_| true).await?;
            served(&Pool::new(&archive.access())).await?
        }
        served => served?,
    };
    Ok(builtin().chain(served).collect())
}

fn builtin() -> impl Iterator<Item = Type> {
    ALL_VERSIONS.resources().filter(|resource| resource.stored.is_some()).map(|resource| {
        let names = [&resource.plural, &resource.singular, &resource.kind].into_iter().chain(&resource.short_names);
        Type {
            table: resource.table.to_string(),
            namespaced: resource.namespaced,
            group: resource.group.to_string(),
            version: resource.version.to_string(),
            names: names.map(ToString::to_string).collect(),
        }
    })
}

/// The types of all groups that are not built in, in the order of discovery.
async fn served(pool: &Pool<'_>) -> anyhow::Result<Vec<Type>> {
    let groups = pool.send(Method::GET, "/apis", &[("accept", DISCOVERY)], None).await.context("discovery")?;
    let mut types = Vec::new();
    for entry in groups.list_at(&["items"]) {
        let group = entry.text_at(&["metadata", "name"]);
        for version in entry.list_at(&["versions"]) {
            types.extend(version.list_at(&["resources"]).iter().map(|resource| Type {
                table: table_of(&format!("{}.{group}", resource.text_at(&["resource"]))),
                namespaced: resource["scope"] == "Namespaced",
                group: group.to_owned(),
                version: version.text_at(&["version"]).to_owned(),
                names: names(resource, [&["resource"], &["singularResource"], &["responseKind", "kind"]]),
            }));
        }
    }
    types.retain(|found| ALL_VERSIONS.version(&found.group, &found.version).is_none());
    Ok(types)
}

fn defined(definition: &Value) -> impl Iterator<Item = Type> {
    definition.list_at(&["spec", "versions"]).iter().map(|version| Type {
        table: table_of(definition.text_at(&["metadata", "name"])),
        namespaced: definition["spec"]["scope"] == "Namespaced",
        group: definition.text_at(&["spec", "group"]).to_owned(),
        version: version.text_at(&["name"]).to_owned(),
        names: names(&definition["spec"]["names"], [&["plural"], &["singular"], &["kind"]]),
    })
}

fn names(of: &Value, paths: [&[&str]; 3]) -> Vec<String> {
    let short = of.list_at(&["shortNames"]).iter().filter_map(Value::as_str);
    paths.into_iter().map(|path| of.text_at(path)).chain(short).map(str::to_owned).collect()
}
