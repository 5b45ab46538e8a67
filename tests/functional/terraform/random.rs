//! Applies seeded random edits on three nodes. Each edit must either be refused or converge, and no VM or
//! volume may be replaced or lose data.
//!
//! Covers: sdk/, terraform/, plasmavmc-store::dry_run, plasmavmc-vms::update

use std::collections::BTreeMap;
use std::fs;

use anyhow::{Context, Result, ensure};
use hearth_tests::{Platform, wait};
use rand::RngExt;
use rand::seq::SliceRandom;
use serde_json::Value;

use super::edits::{
    AttributeEdit, Edit, Editor, INVALID_EDITS, OTHER_VM_ATTRIBUTES, SECOND_IMAGE, VALID_EDITS, VM_EDITS,
};
use super::tofu::{self, Tofu, expect_failure};

#[test]
fn random_edits_are_refused_or_converge() -> Result<()> {
    let Some(mirror) = tofu::install()? else {
        return Ok(());
    };
    Platform::light_scenario(&[], |platform| {
        platform.up("--nodes 3 --no-first-vm")?;
        for node in 1..=3 {
            platform
                .hearth(&format!("node label node0{node} rack={node}"))
                .ok()?;
        }
        platform
            .hearth("image import --name")
            .arg(SECOND_IMAGE)
            .arg(platform.image())
            .ok()?;
        let editor = Editor::new(test_env::seed(1));
        let tofu = Tofu::prepare(
            platform,
            &mirror,
            "random",
            &[("main.tf.json", &editor.configuration())],
        )?;
        check_every_vm_attribute_is_edited(&tofu)?;
        let mut run = RandomEditRun {
            platform,
            tofu,
            editor,
            volume_contents: BTreeMap::new(),
        };
        run.apply()?;

        // Every edit is used once before any is repeated.
        let mut remaining_edits = Vec::new();
        let edit_count = VALID_EDITS.len() + VM_EDITS.len() + INVALID_EDITS.len();
        for number in 1..=test_env::size(6, edit_count) {
            if remaining_edits.is_empty() {
                remaining_edits.extend(VALID_EDITS.iter().map(RandomEdit::Valid));
                remaining_edits.extend(VM_EDITS.iter().map(RandomEdit::OfVm));
                remaining_edits.extend(INVALID_EDITS.iter().map(RandomEdit::Invalid));
                remaining_edits.shuffle(&mut run.editor.rng);
            }
            let edit = remaining_edits.pop().context("no edits")?;
            println!("edit {number}: {}", edit.name());
            run.make(&edit)
                .with_context(|| format!("{}: {}", edit.name(), run.editor.configuration()))?;
            run.check_volumes_are_intact().context(edit.name())?;
        }

        check_destroy_leaves_only_defaults(platform, &run.tofu)
    })
}

enum RandomEdit {
    Valid(&'static Edit),
    OfVm(&'static AttributeEdit),
    Invalid(&'static Edit),
}

impl RandomEdit {
    const fn name(&self) -> &'static str {
        match self {
            Self::Valid((name, _)) | Self::Invalid((name, _)) | Self::OfVm((name, _)) => name,
        }
    }
}

fn check_every_vm_attribute_is_edited(tofu: &Tofu<'_>) -> Result<()> {
    let schemas = tofu.json("providers schema -json")?;
    let resources = &schemas["provider_schemas"]["hearth.internal/hearth/hearth"]["resource_schemas"];
    let attributes = resources["hearth_vm"]["block"]["attributes"].as_object();
    for (name, attribute) in attributes.context("no attributes")? {
        let is_edited = VM_EDITS.iter().any(|(edited, _)| edited == name);
        let is_exempt = OTHER_VM_ATTRIBUTES
            .iter()
            .any(|(names, _)| names.split(' ').any(|each| each == name));
        ensure!(
            attribute["optional"] != true || is_edited || is_exempt,
            "`{name}` has no edit"
        );
    }
    Ok(())
}

fn check_destroy_leaves_only_defaults(platform: &Platform, tofu: &Tofu<'_>) -> Result<()> {
    tofu.command("destroy -auto-approve").ok()?;
    let remaining = |kind: &str| -> Result<Vec<String>> {
        let listed = platform.json(&format!("{kind} list"))?;
        let resources = listed.as_array().context("no list")?;
        let names = resources.iter().filter_map(|resource| resource["name"].as_str());
        Ok(names
            .filter(|name| *name != "default")
            .map(str::to_owned)
            .collect())
    };
    for kind in ["vm", "volume", "security-group"] {
        let names = remaining(kind)?;
        ensure!(names.is_empty(), "{kind}: {names:?}");
    }
    // A network that a running guest had not left yet was only marked, and the server's next sweep deletes it.
    wait::until("the marked networks are deleted", 120, || {
        Ok(remaining("network")?.is_empty().then_some(()))
    })
}

struct RandomEditRun<'a> {
    platform: &'a Platform,
    tofu: Tofu<'a>,
    editor: Editor,
    /// The bytes written to the start of each volume, by the label of the volume's block.
    volume_contents: BTreeMap<String, Vec<u8>>,
}

impl RandomEditRun<'_> {
    fn write_configuration(&self) -> Result<&Tofu<'_>> {
        self.tofu.write("main.tf.json", &self.editor.configuration())?;
        Ok(&self.tofu)
    }

    fn volume_labels(&self) -> Vec<String> {
        self.editor
            .resources
            .keys()
            .filter_map(|address| address.strip_prefix("volume."))
            .map(str::to_owned)
            .collect()
    }

    fn make(&mut self, edit: &RandomEdit) -> Result<()> {
        match edit {
            RandomEdit::Valid((_, edit)) => edit(&mut self.editor),
            RandomEdit::OfVm(edit @ (attribute, _)) => {
                let trashed = self.platform.json("trash list")?;
                self.editor.edit_vm(edit);
                self.apply()?;
                // A new image retires the root disk, and a move retires the disk's old copy.
                let may_retire_a_disk =
                    ["image", "volume_class", "node_selector", "placement_groups"].contains(attribute);
                let count = |list: &Value| list.as_array().map(Vec::len);
                let is_trash_unchanged = count(&self.platform.json("trash list")?) == count(&trashed);
                ensure!(
                    may_retire_a_disk || is_trash_unchanged,
                    "a disk has gone to the trash"
                );
                return Ok(());
            }
            RandomEdit::Invalid((_, edit)) => {
                let before = self.editor.resources.clone();
                let ids = self.vm_and_volume_ids()?;
                edit(&mut self.editor);
                expect_failure(self.write_configuration()?.command("apply -auto-approve"))?;
                ensure!(
                    self.vm_and_volume_ids()? == ids,
                    "a refused edit has changed the VMs or volumes"
                );
                self.editor.resources = before;
            }
        }
        self.apply()
    }

    fn vm_and_volume_ids(&self) -> Result<Vec<Value>> {
        let mut ids = Vec::new();
        for listing in ["vm list", "volume list"] {
            let resources = self.platform.json(listing)?;
            let resources = resources.as_array().context("no list")?;
            ids.extend(resources.iter().map(|resource| resource["id"].clone()));
        }
        Ok(ids)
    }

    /// Applies the configuration. New volumes are then filled with random data and attached by a second
    /// apply.
    fn apply(&mut self) -> Result<()> {
        let actions = self.write_configuration()?.converge()?;
        println!("  {actions:?}");
        let holds_data =
            |address: &str| address.starts_with("hearth_vm.") || address.starts_with("hearth_volume.");
        let replaces_data = actions
            .iter()
            .any(|(address, action)| holds_data(address) && action == "replace");
        ensure!(!replaces_data, "{actions:?}");

        let mut new_volumes = self.volume_labels();
        new_volumes.retain(|name| !self.volume_contents.contains_key(name));
        for name in &new_volumes {
            let file = self.tofu.directory.join("upload");
            let mut bytes = vec![0_u8; 1 << 18];
            // Leave the first sector zeroed, so that the data is not detected as an image format.
            self.editor.rng.fill(&mut bytes[512..]);
            fs::write(&file, &bytes)?;
            self.platform.hearth("volume upload").arg(name).arg(file).ok()?;
            self.volume_contents.insert(name.clone(), bytes);
            self.editor.attach_volume(&format!("volume.{name}"));
        }
        if !new_volumes.is_empty() {
            self.apply()?;
        }
        Ok(())
    }

    fn check_volumes_are_intact(&self) -> Result<()> {
        let file = self.tofu.directory.join("download.raw");
        for label in self.volume_labels() {
            let name = self.editor.resources[&format!("volume.{label}")]["name"]
                .as_str()
                .context("no name")?;
            self.platform
                .hearth("volume download")
                .arg(name)
                .arg(&file)
                .ok()?;
            ensure!(
                fs::read(&file)?.starts_with(&self.volume_contents[&label]),
                "volume {name} has lost its data"
            );
            fs::remove_file(&file)?;
        }
        Ok(())
    }
}
