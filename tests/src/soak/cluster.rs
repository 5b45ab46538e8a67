//! The machines of a soak run and their cluster membership.
//!
//! Machines are identified by number, and machine N joins the cluster as the node `node0N`. A server is a
//! machine that runs the control plane.

use std::collections::BTreeMap;
use std::fs;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::sync::Mutex;
use std::sync::atomic::{AtomicUsize, Ordering};

use anyhow::{Context, Result, ensure};
use serde_json::json;

use super::api::{Api, Credentials, text};
use super::disk::Disk;
use super::guest;
use super::mutex::lock;
use super::polling::{TIMEOUT_S, poll};
use super::report::Journal;
use crate::machines::{Machine, Machines};

pub(super) const PROXY_PORT: u16 = 8440;
pub(super) const PLASMAVMC_PORT: u16 = 8444;
/// The name of the guest image in the cluster.
pub(super) const IMAGE: &str = "soak";

/// Warnings of `hearth status` that are no fault of the cluster. After an upgrade, the soak keeps running at
/// the previous release's feature level, and the disk's speed depends on the test host. The script chooses the
/// number of voters, and its clients use the machines' own addresses.
const IGNORED_WARNINGS: [&str; 4] = [
    "warning: upgrade-not-finalized",
    "warning: disk-slow",
    "warning: two-voters",
    "warning: issuer-on-one-machine",
];

#[derive(Clone, Copy, PartialEq, Eq)]
enum Role {
    ControlPlane,
    ComputeOnly,
}

pub(super) struct Cluster<'a> {
    pub(super) machines: &'a Machines,
    /// The contents of the guest image.
    pub(super) image: Disk,
    pub(super) journal: Journal,
    /// The members' roles, by machine number.
    members: Mutex<BTreeMap<usize, Role>>,
    /// How many times each node has been rebooted, by node name.
    boot_counts: Mutex<BTreeMap<String, u32>>,
    /// Whether a control-plane machine has been removed. Such a machine held the cluster's keys, so
    /// `hearth status` must then warn that the keys are exposed.
    has_exposed_keys: Mutex<bool>,
    next_project_number: AtomicUsize,
    credentials: Credentials,
    password: String,
}

pub(super) fn node_name(machine: usize) -> String {
    format!("node{machine:02}")
}

/// Configures a machine's agent. The capacity is overstated because the guests are tiny and idle.
fn configure(machine: &Machine, storage: &Path) -> Result<()> {
    let shared = format!("shared_dir {}/shared", storage.display());
    for setting in ["vcpus 64", "memory_mib 16384", "accelerator tcg", &shared] {
        machine.hearth_ok(&format!("config set agent.{setting}"))?;
    }
    Ok(())
}

impl<'a> Cluster<'a> {
    /// Starts a cluster on the first machine, with the guest's image and a backup target.
    pub(super) fn start(machines: &'a Machines, journal: Journal) -> Result<Cluster<'a>> {
        let first = machines.get(1)?;
        let storage = machines.storage();
        fs::create_dir(storage.join("shared"))?;
        // This file marks the directory as Hearth's shared storage.
        fs::write(storage.join("shared/.hearth-shared"), "")?;
        fs::write(storage.join("passphrase"), "a passphrase for tests")?;

        first.hearth_ok(&format!("cluster init --address {}", first.address))?;
        configure(first, &storage)?;
        first.hearth_ok("up --no-first-vm")?;
        let key = first.hearth_ok("-o json iam key create soak")?.json()?;
        first.hearth_ok(&format!(
            "backup target create nas {}",
            repository_options(machines)
        ))?;

        let image = guest::build_image(&storage)?;
        let cluster = Cluster {
            machines,
            image: Disk::from_bytes(&image),
            journal,
            members: Mutex::new([(1, Role::ControlPlane)].into()),
            boot_counts: Mutex::default(),
            has_exposed_keys: Mutex::default(),
            next_project_number: AtomicUsize::new(1),
            credentials: Credentials::new(&first.data().join("pki/ca.crt"), text(&key["secret"]).to_owned())?,
            password: first.password()?,
        };

        let api = cluster.api(first, PROXY_PORT, "/v1")?;
        poll(TIMEOUT_S, || api.get("nodes"))?;
        api.put_bytes(&format!("images/{IMAGE}?format=raw"), &image)?;
        cluster.wait_for_nodes()?;
        Ok(cluster)
    }

    pub(super) fn members(&self) -> Vec<usize> {
        lock(&self.members).keys().copied().collect()
    }

    pub(super) fn control_plane(&self) -> Vec<usize> {
        lock(&self.members)
            .iter()
            .filter(|(_, role)| **role == Role::ControlPlane)
            .map(|(number, _)| *number)
            .collect()
    }

    /// Returns a control-plane machine. Callers pass different values of `spread` to spread their requests
    /// over the control plane, or 0 if any machine will do.
    pub(super) fn server(&self, spread: usize) -> Result<&'a Machine> {
        let numbers = self.control_plane();
        self.machines.get(numbers[spread % numbers.len()])
    }

    /// Returns a control-plane machine other than `number`, or machine `number` if there is no other.
    pub(super) fn server_besides(&self, number: usize) -> Result<&'a Machine> {
        let other = self.control_plane().into_iter().find(|other| *other != number);
        self.machines.get(other.unwrap_or(number))
    }

    /// Returns a member without which the control plane keeps its quorum.
    pub(super) fn dispensable_member(&self) -> Option<usize> {
        let servers = self.control_plane();
        let mut members = self.members().into_iter();
        members.rfind(|number| servers.len() >= 3 || !servers.contains(number))
    }

    pub(super) fn number_of(&self, node: &str) -> Result<usize> {
        let number = self
            .members()
            .into_iter()
            .find(|number| node_name(*number) == node);
        number.with_context(|| format!("`{node}` is not a member of the cluster"))
    }

    pub(super) fn machine_of(&self, node: &str) -> Result<&'a Machine> {
        self.machines.get(self.number_of(node)?)
    }

    pub(super) fn agent_directory(&self, node: &str) -> Result<PathBuf> {
        Ok(self.machine_of(node)?.data().join(format!("agent-{node}")))
    }

    pub(super) fn api(&self, machine: &Machine, port: u16, prefix: &str) -> Result<Api> {
        Ok(Api::new(
            &self.credentials,
            SocketAddr::new(machine.address.parse()?, port),
            prefix,
        ))
    }

    /// Returns a client for use on a thread inside a machine's network namespace (see [`Machine::in_network_namespace`]).
    pub(super) fn loopback_api(&self, prefix: &str) -> Api {
        Api::new(&self.credentials, ([127, 0, 0, 1], PROXY_PORT).into(), prefix)
    }

    /// Creates the project `pN` and returns N.
    pub(super) fn create_project(&self) -> Result<usize> {
        let number = self.next_project_number.fetch_add(1, Ordering::Relaxed);
        self.api(self.server(number)?, PROXY_PORT, "/v1")?
            .post("projects", &json!({ "name": format!("p{number}") }))?;
        Ok(number)
    }

    pub(super) fn join(&self, number: usize, is_control_plane: bool) -> Result<()> {
        let machine = self.machines.get(number)?;
        let server = self.server(0)?;
        let roles = if is_control_plane {
            "control-plane,compute"
        } else {
            "compute"
        };
        let token = server.hearth_ok(&format!(
            "node token create --name {} --roles {roles}",
            node_name(number)
        ))?;
        self.machines.share_kvm_verdict()?;
        machine.hearth_ok(&format!(
            "join {} --token {}",
            server.address,
            token.stdout.trim()
        ))?;
        configure(machine, &self.machines.storage())?;
        machine.hearth_ok("config apply")?;
        if is_control_plane {
            machine
                .hearth("login --username admin --password-stdin")
                .stdin(self.password.as_str())
                .ok()?;
        }
        let role = if is_control_plane {
            Role::ControlPlane
        } else {
            Role::ComputeOnly
        };
        lock(&self.members).insert(number, role);
        self.wait_for_nodes()
    }

    pub(super) fn remove(&self, number: usize) -> Result<()> {
        let server = self.server_besides(number)?;
        server.hearth_ok(&format!("node drain {} --wait", node_name(number)))?;
        server.hearth_ok(&format!("node remove {}", node_name(number)))?;
        let role = lock(&self.members).remove(&number);
        if role == Some(Role::ControlPlane) {
            *lock(&self.has_exposed_keys) = true;
        }
        self.machines.get(number)?.hearth_ok("reset --yes")?;
        self.wait_for_nodes()
    }

    /// Starts a machine that was shut down or lost power.
    pub(super) fn boot(&self, number: usize) -> Result<()> {
        *lock(&self.boot_counts).entry(node_name(number)).or_default() += 1;
        self.machines.get(number)?.hearth_ok("up --no-first-vm")?;
        self.wait_for_nodes()
    }

    pub(super) fn boot_count(&self, node: &str) -> u32 {
        lock(&self.boot_counts).get(node).copied().unwrap_or(0)
    }

    /// Waits until every server reports every member as ready.
    pub(super) fn wait_for_nodes(&self) -> Result<()> {
        poll(TIMEOUT_S, || {
            for server in self.control_plane() {
                let nodes = self
                    .api(self.machines.get(server)?, PLASMAVMC_PORT, "/v1")?
                    .list("nodes")?;
                // 64 vCPUs show that the agent runs with the settings from `configure`.
                let is_ready = |node: &&serde_json::Value| {
                    node["state"] == "ready" && node["vcpus"].as_u64() >= Some(64)
                };
                ensure!(
                    nodes.iter().filter(is_ready).count() == self.members().len(),
                    "not all nodes are ready: {nodes:?}"
                );
            }
            Ok(())
        })
    }

    /// Fails unless `hearth status` is green, which means that it reports no problems apart from
    /// `IGNORED_WARNINGS`. If keys have been exposed, it must also warn of that.
    pub(super) fn expect_green_status(&self, machine: &Machine) -> Result<()> {
        let output = machine.hearth_output("status")?;
        let findings: Vec<&str> = output
            .stdout
            .lines()
            .filter(|line| line.starts_with("critical") || line.starts_with("warning"))
            .filter(|line| !IGNORED_WARNINGS.iter().any(|warning| line.starts_with(*warning)))
            .collect();

        let has_exposed_keys = *lock(&self.has_exposed_keys);
        let expected_finding_count = if has_exposed_keys { 1 } else { 0 };
        let expected_text = if has_exposed_keys {
            "warning: keys-exposed"
        } else {
            // The status says "no problems found" only if it has no warning at all.
            let ignored_warning = IGNORED_WARNINGS
                .into_iter()
                .find(|warning| output.stdout.contains(*warning));
            ignored_warning.unwrap_or("no problems found")
        };
        let is_green = output.code == Some(0)
            && findings.len() == expected_finding_count
            && output.expect_text(&[expected_text]).is_ok();
        ensure!(
            is_green,
            "status is not green: {} {}",
            findings.join("; "),
            output.stderr.trim()
        );
        Ok(())
    }

    /// Checks that no trace of a VM or volume remains on any machine or in Chainfire. All projects must have
    /// been emptied.
    pub(super) fn check_leaks(&self) -> Result<()> {
        /// The first line prints the guests' tap devices, whose names start with `hv`. The second prints the
        /// disk directories in the agent's directory and on the shared storage, which are named after UUIDs.
        const FIND_LEFTOVERS_SCRIPT: &str = r#"ip -brief link | grep -E '^hv[0-9a-f]{8}' || true
            find "$HEARTH_DATA_DIR"/agent-* "$STORAGE/shared" -regextype egrep -regex '.*/(vms|volumes|imports|shared|\.replicas|\.trash)/[0-9a-f]{8}-[^/]*'"#;
        /// The key prefixes below `/plasmavmc/v1/` that must be empty, separated by spaces.
        const KEY_TABLES: &str = "vms observed assign evicted addresses networkaddresses macs snapshots volumes volumework vmnames \
            storagetasks volumenames names trash orphans backups/jobs jobs jobowners images-by-project";
        poll(TIMEOUT_S, || {
            // QEMU processes.
            let mut leaked = Vec::from_iter(self.machines.processes().into_iter().map(|(_, line)| line));
            leaked.retain(|line| line.contains("qemu-"));

            // Tap devices and disk directories.
            for number in self.members() {
                let output = self
                    .machines
                    .get(number)?
                    .shell(FIND_LEFTOVERS_SCRIPT)
                    .env("STORAGE", self.machines.storage())
                    .ok()?;
                leaked.extend(output.stdout.lines().map(str::to_owned));
            }

            // Keys in Chainfire.
            let keys = self
                .server(0)?
                .run("etcdctl")
                .words("get --prefix --keys-only /plasmavmc/v1/")
                .ok()?
                .stdout;
            for prefix in KEY_TABLES.split(' ').map(|part| format!("/plasmavmc/v1/{part}/")) {
                leaked.extend(
                    keys.lines()
                        .filter(|key| key.starts_with(&prefix))
                        .map(str::to_owned),
                );
            }
            ensure!(leaked.is_empty(), "leaked: {}", leaked.join("\n"));
            Ok(())
        })
    }
}

/// Returns the CLI options that select the backup repository.
pub(super) fn repository_options(machines: &Machines) -> String {
    format!(
        "--directory {0}/nas --passphrase-file {0}/passphrase",
        machines.storage().display()
    )
}
