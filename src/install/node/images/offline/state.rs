//! Remembers which images each archive has, so that a boot imports nothing again. Losing this file only costs those imports.

use std::collections::{BTreeMap, BTreeSet};

use anyhow::Result;
use serde::{Deserialize, Serialize};

use crate::machine::{File, Machine};
use crate::node::images::store::Digests;
use crate::node::update;

const PATH: &str = "/var/lib/kontiki-node/image-archives.json";

/// The archives by file name.
#[derive(Default, Serialize, Deserialize)]
pub struct State(BTreeMap<String, Archive>);

#[derive(Default, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
struct Archive {
    /// The version of the file whose import has finished. `None` makes it be imported again.
    imported_version: Option<String>,
    /// From the last import that has finished. They stay pinned if the file is replaced with a broken one.
    images: Digests,
    /// The names that an import may have taken before it failed or was interrupted.
    #[serde(default)]
    unconfirmed: BTreeSet<String>,
    error: Option<String>,
}

impl Archive {
    /// Whether containerd may have an image of this archive in the place of `image` with this digest.
    fn may_shadow(&self, image: &str, digest: &str) -> bool {
        self.unconfirmed.contains(image) || self.images.get(image).is_some_and(|own| own != digest)
    }
}

impl State {
    pub fn load(machine: &dyn Machine) -> Result<State> {
        Ok(machine.read(PATH)?.and_then(|bytes| serde_json::from_slice(&bytes).ok()).unwrap_or_default())
    }

    pub fn save(&self, machine: &dyn Machine) -> Result<()> {
        if self.is_empty() {
            return if machine.exists(PATH)? { machine.remove(PATH) } else { Ok(()) };
        }
        update(machine, &File::new(PATH, serde_json::to_string_pretty(self)? + "\n")).map(drop)
    }

    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    pub fn is_imported(&self, name: &str, version: &str) -> bool {
        self.0.get(name).is_some_and(|archive| archive.imported_version.as_deref() == Some(version))
    }

    /// Whether the archive's images or its error are on record.
    pub fn knows(&self, name: &str) -> bool {
        self.0.get(name).is_some_and(|archive| !archive.images.is_empty() || archive.error.is_some())
    }

    pub fn error(&self, name: &str) -> Option<&str> {
        self.0.get(name)?.error.as_deref()
    }

    pub fn images_of(&self, name: &str) -> impl Iterator<Item = &String> {
        self.0.get(name).into_iter().flat_map(|archive| archive.images.keys())
    }

    pub fn has_image(&self, image: &str) -> bool {
        self.0.values().any(|archive| archive.images.contains_key(image))
    }

    /// Describes two archives that have different images of one name.
    pub fn conflict(&self) -> Option<String> {
        let mut first_seen = BTreeMap::new();
        for (name, archive) in &self.0 {
            for (image, digest) in &archive.images {
                let (other_name, other_digest) = *first_seen.entry(image).or_insert((name, digest));
                if other_digest != digest {
                    return Some(format!("{other_name} and {name} have different images named {image}"));
                }
            }
        }
        None
    }

    pub fn keep_only(&mut self, names: &[String]) {
        let removed: Vec<_> = self.0.extract_if(.., |name, _| !names.contains(name)).collect();
        for (_, archive) in removed {
            self.reimport_archives_shadowed_by(&archive);
        }
    }

    pub fn begin_import(&mut self, name: &str, image_names: &BTreeSet<String>) {
        let archive = self.0.entry(name.into()).or_default();
        archive.imported_version = None;
        archive.unconfirmed.extend(image_names.iter().cloned());
    }

    pub fn finish_import(&mut self, name: &str, version: &str, images: Digests) {
        let mut dropped = self.0.remove(name).unwrap_or_default();
        dropped.images.retain(|image, _| !images.contains_key(image));
        dropped.unconfirmed.retain(|image| !images.contains_key(image));
        self.reimport_archives_shadowed_by(&dropped);
        self.0.insert(name.into(), Archive { imported_version: Some(version.into()), images, ..Archive::default() });
    }

    /// Returns whether the error is new.
    pub fn set_error(&mut self, name: &str, error: &str) -> bool {
        self.0.entry(name.into()).or_default().error.replace(error.into()).as_deref() != Some(error)
    }

    pub fn clear_error(&mut self, machine: &dyn Machine, name: &str) -> Result<()> {
        let had_error = self.0.get_mut(name).is_some_and(|archive| archive.error.take().is_some());
        if had_error { self.save(machine) } else { Ok(()) }
    }

    /// The images of `gone` may have taken their names from those of other archives, which are therefore imported again.
    fn reimport_archives_shadowed_by(&mut self, gone: &Archive) {
        for archive in self.0.values_mut() {
            if archive.images.iter().any(|(image, digest)| gone.may_shadow(image, digest)) {
                archive.imported_version = None;
            }
        }
    }
}
