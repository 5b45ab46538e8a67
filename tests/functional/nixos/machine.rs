//! Makes simulated machines look like NixOS to Hearth: `/etc/os-release` says so, `conf/node.toml` links to the
//! spec from `nix/lib/spec.nix` on a read-only mount, and `packaging/first-boot` creates the node.

use std::fs;
use std::path::PathBuf;

use anyhow::{Context, Result, ensure};
use hearth_tests::machines::Machine;
use hearth_tests::{Cmd, program, root};
use serde_json::Value;

use super::{eval_nix, text};

/// A machine of an inventory whose first machine is node01.
pub(crate) struct NixosMachine<'a> {
    pub(crate) machine: &'a Machine,
    /// The Nix expression of the machine's spec.
    spec_expression: String,
    spec: Value,
}

/// Returns the Nix expression of an inventory that has node01, node02 and so on at these addresses.
pub(crate) fn inventory(addresses: &[&str]) -> String {
    let nodes = addresses.iter().zip(1..);
    let nodes = nodes.map(|(address, number)| format!(r#"node0{number}.address = "{address}";"#));
    let nodes = Vec::from_iter(nodes).join(" ");
    format!("(import ./lib/inventory.nix (import ./cluster.nix // {{ nodes = {{ {nodes} }}; }}))")
}

impl<'a> NixosMachine<'a> {
    /// Gives `machine` the system of `node`. `settings` are further attributes of its spec.
    pub(crate) fn install(machine: &'a Machine, inventory: &str, node: &str, settings: &str) -> Result<Self> {
        let spec_expression = format!(r#"(import ./lib/spec.nix {inventory} "{node}" // {{ {settings} }})"#);
        let nixos = Self {
            machine,
            spec: eval_nix(&spec_expression)?,
            spec_expression,
        };
        let store = nixos.store();
        let is_first_system = !store.exists();
        fs::create_dir_all(store.join("bin"))?;
        fs::write(store.join("node.toml"), toml::to_string(&nixos.spec)?)?;
        fs::write(store.join("os-release"), "ID=nixos\n")?;
        // The programs are mounted in the store, where no tiny image lies beside them.
        let mounts = r#"mount --bind -o ro "$STORE" "$STORE"
                        mount --bind "$PROGRAMS" "$STORE/bin"
                        mount --bind "$STORE/os-release" /etc/os-release"#;
        let link = r#"mkdir -p "$HEARTH_DATA_DIR/conf"; ln -sfn "$STORE/node.toml" "$HEARTH_DATA_DIR/conf/node.toml""#;
        if is_first_system {
            let programs = program("hearth")?.with_file_name("");
            nixos.shell(mounts).env("PROGRAMS", programs).ok()?;
        }
        nixos.shell(link).ok()?;
        Ok(nixos)
    }

    fn store(&self) -> PathBuf {
        self.machine.data().with_file_name("store")
    }

    fn shell(&self, script: &str) -> Cmd {
        self.machine.shell(script).env("STORE", self.store())
    }

    /// Returns the command of `hearth-first-boot.service`, with what nix/modules/first-boot.nix gives it. The
    /// supervisor stands in for the units. Programs in `$EXTRA_PATH` come first.
    pub(crate) fn first_boot(&self, token: Option<&str>) -> Result<Cmd> {
        let token_file = self.machine.data().with_file_name("token");
        fs::write(&token_file, token.unwrap_or_default())?;
        let peers = self.spec["peers"].as_array().context("no peers")?;
        let peers: Vec<_> = peers
            .iter()
            .map(|peer| text(peer, "address"))
            .collect::<Result<_>>()?;
        let node = text(&self.spec, "name")?;
        let script = r#"unset HEARTH_TINY_IMAGE
                        systemctl() { PATH=$UNITS_PATH hearth up --no-first-vm; }
                        export -f systemctl
                        export UNITS_PATH=$STORE/bin:$PATH
                        PATH=${EXTRA_PATH:+$EXTRA_PATH:}$UNITS_PATH bash "$FIRST_BOOT""#;
        Ok(self
            .shell(script)
            .env("FIRST_BOOT", root().join("packaging/first-boot"))
            .env("HEARTH_TOKEN_FILE", token_file)
            .env("NODE", node)
            .env("ADDRESS", text(&self.spec, "address")?)
            .env("DOMAIN", text(&self.spec, "domain")?)
            .env("KINDLING", peers.join(" "))
            .env("BEGIN", if node == "node01" { "yes" } else { "" }))
    }

    /// Returns the ports that the module opens in the firewall, under `tcp` and `udp`.
    pub(super) fn open_ports(&self) -> Result<Value> {
        eval_nix(&format!("import ./lib/ports.nix {}", self.spec_expression))
    }

    /// Fails if Hearth has replaced the link to the spec. It cannot have changed the spec itself.
    pub(crate) fn check_spec_is_linked(&self) -> Result<()> {
        let target = fs::read_link(self.machine.data().join("conf/node.toml"))?;
        ensure!(target == self.store().join("node.toml"), "{}", target.display());
        Ok(())
    }
}
