//! Runs OpenTofu in a private working directory, with the provider from a filesystem mirror instead of a
//! registry.

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::path::{Path, PathBuf};

use anyhow::{Context, Result, ensure};
use hearth_tests::{Cmd, Output, Platform, root};
use serde_json::Value;

const PROVIDER: &str = "hearth.internal/hearth/hearth";
/// `GOGC` for short-lived Go programs, which by default spend much of their time collecting a small heap.
const GC_PERCENT: &str = "400";

/// Builds the provider into a mirror that all tests share, or returns `None` if the test must be skipped.
/// Needs the host's network, so it must be called before entering the sandbox.
pub(crate) fn install() -> Result<Option<PathBuf>> {
    if Cmd::new("tofu").arg("-version").run().is_err() {
        test_env::skip("`tofu` is not installed");
        return Ok(None);
    }
    if !has_go() {
        return Ok(None);
    }
    let mirror = Path::new(env!("CARGO_TARGET_TMPDIR")).join("provider-mirror");
    fs::create_dir_all(&mirror)?;
    // The first test builds the provider. For the others, Go finds it up to date and does not replace it.
    let lock = File::create(mirror.with_extension("lock"))?;
    lock.lock()?;
    let script = Cmd::new(root().join("terraform/install.sh")).env("GOGC", GC_PERCENT);
    script.arg(&mirror).timeout_s(1100).ok()?;
    Ok(Some(mirror))
}

/// Reduces the CPU cost of OpenTofu and the provider. With `--full`, each variable gets its second value,
/// which is the default.
pub(crate) fn with_plugin_settings(command: Cmd) -> Cmd {
    command
        // Key generation and the TLS handshake with the provider take two thirds of a command's CPU time.
        .env("TF_DISABLE_PLUGIN_TLS", test_env::size("1", ""))
        // The plugin framework traces every attribute, and OpenTofu parses and discards those lines.
        .env("TF_LOG_SDK", test_env::size("off", ""))
        .env("GOGC", test_env::size(GC_PERCENT, "100"))
}

/// Returns the directory in `mirror` that contains the provider's executable.
fn provider_directory(mirror: &Path) -> Result<PathBuf> {
    let version = fs::read_to_string(root().join("bin/VERSION"))?;
    let release = version.trim().split('-').next().context("no version")?;
    // The mirror has one subdirectory, for this machine's operating system and architecture.
    let mut entries = fs::read_dir(mirror.join(PROVIDER).join(release))?;
    let entry = entries.next().context("the mirror has no provider")?;
    Ok(entry?.path())
}

pub(crate) fn go(words: &str) -> Cmd {
    Cmd::new("go")
        .words(words)
        .dir(&root().join("terraform"))
        .env("GOGC", GC_PERCENT)
        .timeout_s(1100)
}

/// Whether Go can build the provider. If it cannot, reports the test as skipped.
pub(crate) fn has_go() -> bool {
    let result = go("list -buildvcs=false -deps .").ok();
    if let Err(error) = &result {
        test_env::skip(format_args!(
            "the provider needs Go 1.25 and its module proxy ({error:.300})"
        ));
    }
    result.is_ok()
}

/// Runs a command that must fail, and returns its output without the line breaks that OpenTofu inserts into
/// diagnostics.
pub(super) fn expect_failure(command: Cmd) -> Result<Output> {
    let mut output = command.expect_failure()?;
    output.stderr = output.stderr.split_whitespace().collect::<Vec<_>>().join(" ");
    Ok(output)
}

/// An OpenTofu working directory whose provider talks to the test's cluster.
pub(super) struct Tofu<'a> {
    platform: &'a Platform,
    pub(super) directory: PathBuf,
}

impl<'a> Tofu<'a> {
    /// Initializes a working directory with these files.
    pub(super) fn init(
        platform: &'a Platform,
        mirror: &Path,
        name: &str,
        files: &[(&str, &str)],
    ) -> Result<Self> {
        let method = format!("filesystem_mirror {{\npath = \"{}\"\n}}", mirror.display());
        let tofu = Self::create(platform, &method, name, files)?;
        tofu.command("init").ok()?;
        Ok(tofu)
    }

    /// With `--full`, the same as [`Tofu::init`]. Otherwise uses a development override for the provider,
    /// which avoids `init` and the provider checksum that every command would compute.
    pub(super) fn prepare(
        platform: &'a Platform,
        mirror: &Path,
        name: &str,
        files: &[(&str, &str)],
    ) -> Result<Self> {
        if test_env::is_full() {
            return Self::init(platform, mirror, name, files);
        }
        let directory = provider_directory(mirror)?;
        let method = format!(
            "dev_overrides {{\n\"{PROVIDER}\" = \"{}\"\n}}",
            directory.display()
        );
        Self::create(platform, &method, name, files)
    }

    /// Creates the working directory. `method` is the `provider_installation` block that locates the
    /// provider.
    fn create(platform: &'a Platform, method: &str, name: &str, files: &[(&str, &str)]) -> Result<Self> {
        let directory = platform.sandbox().path().join(name);
        fs::create_dir(&directory)?;
        let tofu = Self { platform, directory };
        tofu.write("tofurc", &format!("provider_installation {{\n{method}\n}}\n"))?;
        for (name, text) in files {
            tofu.write(name, text)?;
        }
        Ok(tofu)
    }

    /// Removes what OpenTofu and the provider keep beside the configuration, as a pipeline's next job lacks it.
    pub(super) fn start_afresh(&self) -> Result<()> {
        let data_directory = self.directory.join(".terraform");
        // A development override needs no `init`, which makes that directory.
        if data_directory.exists() {
            fs::remove_dir_all(data_directory)?;
            self.command("init").ok()?;
        }
        Ok(())
    }

    pub(super) fn write(&self, name: &str, text: &str) -> Result<()> {
        Ok(fs::write(self.directory.join(name), text)?)
    }

    /// Builds a `tofu` command that uses the administrator's CLI context.
    pub(super) fn command(&self, words: &str) -> Cmd {
        let home = self.platform.sandbox().path();
        with_plugin_settings(Cmd::new("tofu"))
            .words(words)
            .dir(&self.directory)
            .env("HOME", home)
            .env("HEARTH_CONFIG", home.join("root.toml"))
            .env("TF_CLI_CONFIG_FILE", self.directory.join("tofurc"))
            .env("TF_CLI_ARGS", "-no-color")
            .env("TF_INPUT", "0")
            .timeout_s(600)
    }

    pub(super) fn json(&self, words: &str) -> Result<Value> {
        self.command(words).ok()?.json()
    }

    /// Applies a plan, and checks that the next one is empty. Returns the actions, such as `update`, by
    /// resource.
    pub(super) fn converge(&self) -> Result<BTreeMap<String, String>> {
        let plan_output = self.command("plan -out=plan").ok()?;
        // The user data in the test configuration contains these words.
        ensure!(
            !plan_output.stdout.contains("a secret"),
            "the plan shows user data: {plan_output}"
        );
        // The provider prints this warning if it could not check the plan with a dry run on the cluster.
        ensure!(
            !plan_output.stdout.contains("The plan is not checked"),
            "{plan_output}"
        );

        let plan = self.json("show -json plan")?;
        let mut actions = BTreeMap::new();
        for resource in plan["resource_changes"].as_array().context("no changes")? {
            let change = &resource["change"];
            let action = match change["actions"].as_array().map(Vec::as_slice) {
                Some([only_action]) if only_action == "no-op" && change["importing"].is_object() => "import",
                Some([only_action]) if only_action == "no-op" || only_action == "read" => continue,
                Some([only_action]) => only_action.as_str().context("no action")?,
                // A replacement has two actions, a delete and a create.
                _ => "replace",
            };
            let address = resource["address"].as_str().context("no address")?;
            actions.insert(address.to_owned(), action.to_owned());
        }

        self.command("apply plan").ok()?;
        self.command("plan -detailed-exitcode")
            .ok()
            .context("the next plan is not empty")?;
        Ok(actions)
    }
}
