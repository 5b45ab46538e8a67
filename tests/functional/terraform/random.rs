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

use super::edits::{Editor, INVALID, VALID};
use super::tofu::{self, Tofu, refusal};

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
        let mut run = Run {
            platform,
            tofu,
            editor,
            contents: BTreeMap::new(),
        };
        run.apply()?;
        // Every edit is used once before any is repeated.
        let mut deck = Vec::new();
        for number in 1..=test_env::size(6, 50) {
            if deck.is_empty() {
                deck.extend(
                    VALID
                        .iter()
                        .map(|edit| (edit, true))
                        .chain(INVALID.iter().map(|edit| (edit, false))),
                );
                deck.shuffle(&mut run.editor.rng);
            }
            let ((name, edit), is_valid) = deck.pop().context("no edits")?;
            println!("edit {number}: {name}");
            let before = run.editor.resources.clone();
            edit(&mut run.editor);
            let outcome = if is_valid { run.apply() } else { run.is_refused() };
            outcome.with_context(|| format!("{name}: {}", run.editor.configuration()))?;
            if !is_valid {
                run.editor.resources = before;
                run.save()?
                    .command("plan -detailed-exitcode")
                    .ok()
                    .context("a plan has changed the cluster")?;
            }
            run.volumes_are_intact().context(*name)?;
        }
        run.tofu.command("destroy -auto-approve").ok()?;
        for listing in ["vm list", "volume list", "network list", "security-group list"] {
            let left = platform.json(listing)?;
            ensure!(
                left.as_array()
                    .context("no list")?
                    .iter()
                    .all(|one| one["name"] == "default"),
                "{left}"
            );
        }
        Ok(())
    })
}

struct Run<'a> {
    platform: &'a Platform,
    tofu: Tofu<'a>,
    editor: Editor,
    /// The bytes written to the start of each volume, by volume name.
    contents: BTreeMap<String, Vec<u8>>,
}

impl Run<'_> {
    fn save(&self) -> Result<&Tofu<'_>> {
        self.tofu.write("main.tf.json", &self.editor.configuration())?;
        Ok(&self.tofu)
    }

    fn volumes(&self) -> Vec<String> {
        self.editor
            .resources
            .keys()
            .filter_map(|address| address.strip_prefix("volume."))
            .map(str::to_owned)
            .collect()
    }

    fn is_refused(&self) -> Result<()> {
        refusal(self.save()?.command("plan"))?
            .says(&["would fail"])
            .map(drop)
    }

    /// Applies the configuration. New volumes are then filled with random data and attached by a second
    /// apply.
    fn apply(&mut self) -> Result<()> {
        println!("  {:?}", self.save()?.converge()?);
        let mut new = self.volumes();
        new.retain(|name| !self.contents.contains_key(name));
        for name in &new {
            let file = self.tofu.directory.join("upload");
            let mut bytes = vec![0_u8; 1 << 18];
            // Leave the first sector zeroed, so that the data is not detected as an image format.
            self.editor.rng.fill(&mut bytes[512..]);
            fs::write(&file, &bytes)?;
            self.platform.hearth("volume upload").arg(name).arg(file).ok()?;
            self.contents.insert(name.clone(), bytes);
            self.editor.attach_volume(&format!("volume.{name}"));
        }
        if new.is_empty() { Ok(()) } else { self.apply() }
    }

    fn volumes_are_intact(&self) -> Result<()> {
        let file = self.tofu.directory.join("download.raw");
        for name in self.volumes() {
            self.platform
                .hearth("volume download")
                .arg(&name)
                .arg(&file)
                .ok()?;
            ensure!(
                fs::read(&file)?.starts_with(&self.contents[&name]),
                "volume {name} has lost its data"
            );
            fs::remove_file(&file)?;
        }
        Ok(())
    }
}
