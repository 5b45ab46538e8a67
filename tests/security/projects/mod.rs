//! Tests quotas and the project lifecycle for every kind of resource.

mod kinds;
mod life_cycle;
mod quotas;

use std::collections::BTreeMap;
use std::fs;

use anyhow::{Context, Result};
use hearth_tests::{Cmd, Platform, Requirement, backup_target, store, wait};
use serde_json::Value;

use kinds::ResourceKind;

const NEEDS: &[Requirement] = &[
    store::NEEDS_ETCDCTL,
    Requirement::Program("dig", "bind9-dnsutils"),
];
const PASSWORD: &str = "a quiet harbour at noon";

/// Starts one node with the backup target `vault` and a shared pool of eight addresses. Also writes
/// `disk.raw`, the image that `{file}` stands for in a command.
fn start(platform: &Platform) -> Result<()> {
    platform.up("--nodes 1 --no-first-vm")?;
    backup_target::directory(platform, "vault")?;
    platform
        .hearth("backup target update vault --all-projects")
        .ok()?;
    platform
        .hearth("ip-pool create public --range 192.0.2.101-192.0.2.108 --all-projects")
        .ok()?;
    let disk = platform.sandbox().path().join("disk.raw");
    fs::write(disk, vec![7; 1 << 20])?;
    Ok(())
}

/// A project and the user who administers it.
#[derive(Clone, Copy)]
struct Tenant<'a> {
    platform: &'a Platform,
    project: &'a str,
    user: &'a str,
}

impl<'a> Tenant<'a> {
    /// Creates the project and its administrator, and signs that user in.
    fn new(platform: &'a Platform, project: &'a str, user: &'a str) -> Result<Self> {
        let tenant = Self {
            platform,
            project,
            user,
        };
        platform.hearth(&format!("project create {project}")).ok()?;
        platform
            .hearth(&format!("iam user create {user} --password-stdin"))
            .stdin(PASSWORD)
            .ok()?;
        platform
            .hearth(&format!(
                "iam binding create user/{user} admin --on project/{project}"
            ))
            .ok()?;
        let login = format!("login --username {user} --password-stdin --url https://127.0.0.1:8440 --ca");
        platform
            .hearth_as(user, &login)
            .arg(platform.data().join("pki/ca.crt"))
            .stdin(PASSWORD)
            .ok()?;
        // This request goes to every service. Once it succeeds, each of them knows the new binding.
        tenant.quotas()?;
        Ok(tenant)
    }

    /// Returns the same project, accessed as the cluster's administrator.
    const fn as_root(self) -> Self {
        Self { user: "root", ..self }
    }

    /// Builds a CLI command in the project, expanding the placeholders `{project}`, `{file}` and `{cron}`.
    fn hearth(self, words: &str) -> Cmd {
        // Databases and deny policies are managed as the cluster's administrator.
        let needs_root = words.starts_with("db ") || words.starts_with("iam deny");
        let user = if needs_root { "root" } else { self.user };
        let mut command = self.platform.hearth_as(user, "--project").arg(self.project);
        for word in words.replace("{project}", self.project).split(' ') {
            command = match word {
                "{file}" => command
                    .arg(self.platform.sandbox().path().join("disk.raw"))
                    .words("--format raw"),
                // 29 February, so that the schedule does not run during the test.
                "{cron}" => command.arg("0 0 29 2 *"),
                _ => command.arg(word),
            };
        }
        command
    }

    fn create(self, kind: &ResourceKind, number: u32) -> Cmd {
        self.hearth(&kind.create.replace("{n}", &number.to_string()))
    }

    fn json(self, words: &str) -> Result<Value> {
        self.hearth(words).words("-o json").ok()?.json()
    }

    /// Returns the entries of `hearth quota show`, by kind.
    fn quotas(self) -> Result<BTreeMap<String, Value>> {
        let output = self.json("quota show")?;
        let resources = output["resources"].as_array().context("no resources")?.iter();
        resources
            .map(|resource| Ok((text(&resource["kind"])?, resource.clone())))
            .collect()
    }
}

fn text(value: &Value) -> Result<String> {
    Ok(value
        .as_str()
        .with_context(|| format!("{value} is not a string"))?
        .to_owned())
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Dns {
    Resolves,
    Absent,
}

/// Waits until a name below the cluster's domain is in the `expected` state.
fn wait_for_dns(name: &str, expected: Dns) -> Result<()> {
    wait::until_ok(name, 30, || {
        let addresses = hearth_tests::guest::dig(&format!("{name}.hearth.internal A"))?;
        let actual = if addresses.is_empty() {
            Dns::Absent
        } else {
            Dns::Resolves
        };
        anyhow::ensure!(actual == expected, "the answer is {addresses:?}");
        Ok(())
    })
}
