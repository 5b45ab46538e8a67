//! Applies seeded random edits on three nodes. Each edit must either fail in the plan or converge, and no
//! volume may lose data.
//!
//! Covers: sdk/, terraform/, plasmavmc-store::dry_run, plasmavmc-vms::update

use std::collections::BTreeMap;
use std::fs;

use anyhow::{Context, Result, ensure};
use hearth_tests::Platform;
use rand::RngExt;
use rand::seq::SliceRandom;

use super::edits::{Editor, INVALID_EDITS, VALID_EDITS};
use super::tofu::{self, Tofu, expect_failure};

#[test]
fn random_edits_fail_in_the_plan_or_converge() -> Result<()> {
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
        let editor = Editor::new(test_env::seed(1));
        let tofu = Tofu::prepare(
            platform,
            &mirror,
            "random",
            &[("main.tf.json", &editor.configuration())],
        )?;
        let mut run = RandomEditRun {
            platform,
            tofu,
            editor,
            volume_contents: BTreeMap::new(),
        };
        run.apply()?;

        // Every edit is used once before any is repeated.
        let mut remaining_edits = Vec::new();
        for number in 1..=test_env::size(6, 50) {
            if remaining_edits.is_empty() {
                for (edits, is_valid) in [(VALID_EDITS, true), (INVALID_EDITS, false)] {
                    remaining_edits.extend(edits.iter().map(|edit| (edit, is_valid)));
                }
                remaining_edits.shuffle(&mut run.editor.rng);
            }
            let ((name, edit), is_valid) = remaining_edits.pop().context("no edits")?;
            println!("edit {number}: {name}");
            let before = run.editor.resources.clone();
            edit(&mut run.editor);
            let outcome = if is_valid {
                run.apply()
            } else {
                run.check_plan_is_refused()
            };
            outcome.with_context(|| format!("{name}: {}", run.editor.configuration()))?;
            if !is_valid {
                // Undo the refused edit. The plan must then be empty.
                run.editor.resources = before;
                run.write_configuration()?
                    .command("plan -detailed-exitcode")
                    .ok()
                    .context("a plan has changed the cluster")?;
            }
            run.check_volumes_are_intact().context(*name)?;
        }

        check_destroy_leaves_only_defaults(platform, &run.tofu)
    })
}

fn check_destroy_leaves_only_defaults(platform: &Platform, tofu: &Tofu<'_>) -> Result<()> {
    tofu.command("destroy -auto-approve").ok()?;
    for listing in ["vm list", "volume list", "network list", "security-group list"] {
        let remaining = platform.json(listing)?;
        let resources = remaining.as_array().context("no list")?;
        ensure!(
            resources.iter().all(|resource| resource["name"] == "default"),
            "{remaining}"
        );
    }
    Ok(())
}

struct RandomEditRun<'a> {
    platform: &'a Platform,
    tofu: Tofu<'a>,
    editor: Editor,
    /// The bytes written to the start of each volume, by volume name.
    volume_contents: BTreeMap<String, Vec<u8>>,
}

impl RandomEditRun<'_> {
    fn write_configuration(&self) -> Result<&Tofu<'_>> {
        self.tofu.write("main.tf.json", &self.editor.configuration())?;
        Ok(&self.tofu)
    }

    fn volume_names(&self) -> Vec<String> {
        self.editor
            .resources
            .keys()
            .filter_map(|address| address.strip_prefix("volume."))
            .map(str::to_owned)
            .collect()
    }

    fn check_plan_is_refused(&self) -> Result<()> {
        expect_failure(self.write_configuration()?.command("plan"))?
            .expect_text(&["would fail"])
            .map(drop)
    }

    /// Applies the configuration. New volumes are then filled with random data and attached by a second
    /// apply.
    fn apply(&mut self) -> Result<()> {
        let actions = self.write_configuration()?.converge()?;
        println!("  {actions:?}");

        let mut new_volumes = self.volume_names();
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
        for name in self.volume_names() {
            self.platform
                .hearth("volume download")
                .arg(&name)
                .arg(&file)
                .ok()?;
            ensure!(
                fs::read(&file)?.starts_with(&self.volume_contents[&name]),
                "volume {name} has lost its data"
            );
            fs::remove_file(&file)?;
        }
        Ok(())
    }
}
