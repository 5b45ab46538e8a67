//! Checks `nix/` as far as is possible without NixOS: `hearthd` accepts the node specs that Nix derives from
//! the inventory, and they produce the same processes as the CLI's specs. If `HEARTH_NIXPKGS` points to a
//! checkout of nixpkgs and `HEARTH_DISKO` to one of disko, the modules and the machines are evaluated too.
//!
//! The inventory, `nix/cluster.nix`, describes all machines. A node spec (`conf/node.toml`) describes one
//! machine, and `hearthd` derives the machine's processes and their settings from it.
//!
//! Covers: hearth-node

use std::collections::BTreeSet;
use std::fs;
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};

use anyhow::{Context, Result, ensure};
use hearth_tests::{Cmd, Output, Requirement, Sandbox, program, root};
use serde_json::{Map, Value, json};

mod evaluated;
mod update;

/// Nix expression for the specs of all machines. The caller binds `cluster` to an inventory.
const ALL_SPECS: &str = "builtins.mapAttrs (node: _: import ./lib/spec.nix cluster node) cluster.nodes";

/// Returns true and prints a skip message if Debian's `nix-bin` is not installed.
fn skip_without_nix() -> bool {
    let missing = Cmd::new("nix-instantiate").words("--version").run().is_err();
    if missing {
        println!("SKIPPED: needs `nix-instantiate` (apt-get install nix-bin)");
    }
    missing
}

fn instantiate(args: &str) -> Cmd {
    Cmd::new("nix-instantiate")
        // The dummy store ensures that nothing is built or stored.
        .env("NIX_REMOTE", "dummy://")
        .arg("--readonly-mode")
        .words(args)
        .dir(&root().join("nix"))
        .timeout_s(120)
}

/// Evaluates a Nix expression that needs no external inputs.
fn eval_nix(expression: &str) -> Result<Value> {
    instantiate("--eval --strict --json --expr")
        .arg(expression)
        .ok()?
        .json()
}

fn object(value: &Value) -> Result<&Map<String, Value>> {
    value
        .as_object()
        .with_context(|| format!("not an object: {value}"))
}

fn text<'a>(value: &'a Value, key: &str) -> Result<&'a str> {
    value[key]
        .as_str()
        .with_context(|| format!("no `{key}` in {value}"))
}

/// Builds a `hearthd validate` command, which prints the name and role of each process of a spec.
fn validate(directory: &Path, spec: &Value) -> Result<Cmd> {
    let file = directory.join("from-nix.toml");
    fs::write(&file, toml::to_string(spec)?)?;
    let validate = Cmd::new(program("hearthd")?).words("validate --node").arg(file);
    Ok(validate.arg("--data-dir").arg(directory.join("empty")))
}

fn find_files(dir: &Path, extension: &str) -> Result<Vec<PathBuf>> {
    let mut paths = vec![];
    for entry in fs::read_dir(dir)? {
        let path = entry?.path();
        if path.is_dir() {
            paths.extend(find_files(&path, extension)?);
        } else if path.extension().is_some_and(|actual| actual == extension) {
            paths.push(path);
        }
    }
    Ok(paths)
}

#[test]
fn every_file_parses() -> Result<()> {
    if skip_without_nix() {
        return Ok(());
    }
    let mut parse = instantiate("--parse");
    let nix_files = find_files(&root().join("nix"), "nix")?;
    ensure!(nix_files.len() > 20, "too few Nix files: {nix_files:?}");
    for file in &nix_files {
        parse = parse.arg(file);
    }
    parse.ok()?;

    for (program, check_flag) in [("nixfmt", "--check"), ("deadnix", "--fail")] {
        if Cmd::new(program).words("--version").run().is_err() {
            test_env::unsupported(format_args!("`{program}` is not installed, and not in Debian 12"));
            continue;
        }
        let mut lint = Cmd::new(program).words(check_flag);
        for file in &nix_files {
            lint = lint.arg(file);
        }
        lint.ok()?;
    }
    Ok(())
}

#[test]
fn every_input_of_the_flake_is_pinned() -> Result<()> {
    if skip_without_nix() {
        return Ok(());
    }
    let git_hash_len = 40;
    let lock: Value = serde_json::from_str(&fs::read_to_string(root().join("nix/flake.lock"))?)?;
    let inputs = object(&lock["nodes"]["root"]["inputs"])?;
    for name in inputs.keys() {
        let pinned = &lock["nodes"][name]["locked"];
        ensure!(text(pinned, "rev")?.len() == git_hash_len, "{pinned}");
        ensure!(text(pinned, "narHash")?.starts_with("sha256-"), "{pinned}");
    }
    Ok(())
}

#[test]
fn the_module_reads_the_list_of_host_programs() -> Result<()> {
    if skip_without_nix() {
        return Ok(());
    }
    let names: Vec<String> = serde_json::from_value(eval_nix("import ./lib/programs.nix")?)?;
    // The names have been parsed as whole package names.
    ensure!(names.contains(&"cdrkit".to_owned()), "{names:?}");
    ensure!(
        names.iter().all(|name| name.len() > 1 && !name.contains(' ')),
        "{names:?}"
    );
    Ok(())
}

/// Machines must have distinct MACs, addresses and disks, and the first node must be in the inventory.
#[test]
fn the_inventory_is_consistent() -> Result<()> {
    if skip_without_nix() {
        return Ok(());
    }
    let cluster = eval_nix("import ./cluster.nix")?;
    let nodes = object(&cluster["nodes"])?;
    ensure!(
        nodes.contains_key(text(&cluster, "first")?),
        "the first node is not in the inventory"
    );
    for key in ["mac", "address", "diskSerial"] {
        let distinct_values: BTreeSet<&str> = nodes
            .values()
            .map(|node| text(node, key))
            .collect::<Result<_>>()?;
        ensure!(
            distinct_values.len() == nodes.len(),
            "two machines have the same `{key}`: {distinct_values:?}"
        );
    }
    Ok(())
}

#[test]
fn disks_are_named_by_a_stable_path() -> Result<()> {
    if skip_without_nix() {
        return Ok(());
    }
    let device = |attributes: &str| eval_nix(&format!("import ./lib/device.nix {{ {attributes}; }}"));
    ensure!(device(r#"diskSerial = "S1""#)? == "/dev/disk/by-serial/S1");
    ensure!(device(r#"disk = "/dev/disk/by-id/wwn-0x1""#)? == "/dev/disk/by-id/wwn-0x1");
    ensure!(
        device(r#"disk = "/dev/sda""#).is_err(),
        "an unstable name is accepted"
    );
    Ok(())
}

#[test]
fn mirrors_and_data_disks_are_validated() -> Result<()> {
    if skip_without_nix() {
        return Ok(());
    }
    let disks = |attributes: &str| {
        eval_nix(&format!(
            r#"import ./lib/disks.nix {{ diskSerial = "S1"; {attributes}; }}"#
        ))
    };
    let mirrored = disks(r#"mirror = "/dev/disk/by-id/m"; dataDisks = [ "a" "b" "c" ]"#)?;
    ensure!(mirrored["boot"][1] == "/dev/disk/by-id/m", "{mirrored}");
    // More than two data disks default to RAID 10.
    ensure!(mirrored["dataLevel"] == 10, "{mirrored}");
    for invalid in [
        // The boot disk cannot mirror itself.
        r#"mirror = "S1""#,
        // RAID 5 is not supported.
        r#"dataDisks = [ "a" "b" ]; dataRaid = "raid5""#,
    ] {
        ensure!(disks(invalid).is_err(), "{invalid} is accepted");
    }
    Ok(())
}

#[test]
fn a_spec_from_nix_gives_the_same_node_as_the_cli() -> Result<()> {
    if skip_without_nix() {
        return Ok(());
    }
    let Some(sandbox) = Sandbox::enter(&[Requirement::Program("ip", "iproute2")])? else {
        return Ok(());
    };
    // The spec of the inventory's first node, as the only machine of its cluster.
    let spec = eval_nix(
        "let cluster = import ./cluster.nix;
             firstNodeOnly = { ${cluster.first} = cluster.nodes.${cluster.first}; };
         in import ./lib/spec.nix (cluster // { nodes = firstNodeOnly; }) cluster.first",
    )?;
    let name = text(&spec, "name")?;
    let address = text(&spec, "address")?;
    Cmd::new("ip")
        .words(&format!("address add {address}/32 dev lo"))
        .ok()?;
    let data = sandbox.path().join("d");
    let nix_spec_file = sandbox.path().join("linked.toml");

    // Without a spec, `cluster init` writes the CLI's own. It has the agent and the default guest range.
    let by_cli = init_and_read_settings(&sandbox, &data, name, address)?;
    ensure!(by_cli.contains(&format!("agent-{name} agent")), "{by_cli}");
    ensure!(by_cli.contains("10.77.0.0/16"), "{by_cli}");

    // Start again, with the node's spec linked to the one from Nix.
    fs::remove_dir_all(&data)?;
    fs::create_dir_all(data.join("conf"))?;
    fs::write(&nix_spec_file, toml::to_string(&spec)?)?;
    std::os::unix::fs::symlink(&nix_spec_file, data.join("conf/node.toml"))?;
    let by_nix = init_and_read_settings(&sandbox, &data, name, address)?;
    ensure!(by_nix == by_cli, "CLI:\n{by_cli}\nNix:\n{by_nix}");
    ensure!(data.join("conf/node.toml").is_symlink(), "the link was replaced");
    Ok(())
}

/// Initializes a cluster in `data` as packaging/first-boot does. Returns the list of the node's processes,
/// followed by the settings of each.
fn init_and_read_settings(sandbox: &Sandbox, data: &Path, name: &str, address: &str) -> Result<String> {
    let hearth = |args: &str| -> Result<Output> {
        Cmd::new(program("hearth")?)
            .words(args)
            .arg("--data-dir")
            .arg(data)
            .env("HOME", sandbox.path())
            .ok()
    };
    hearth(&format!("cluster init --name {name} --address {address}"))?;
    let processes = Cmd::new(program("hearthd")?)
        .words("validate --node")
        .arg(data.join("conf/node.toml"))
        .ok()?
        .stdout;
    let mut settings = processes.clone();
    for process in processes.lines().filter_map(|line| line.split(' ').next()) {
        settings += &hearth(&format!("config show {process}"))?.stdout;
    }
    Ok(settings)
}

#[test]
fn hearthd_accepts_every_kind_of_inventory() -> Result<()> {
    if skip_without_nix() {
        return Ok(());
    }
    let directory = tempfile::tempdir()?;
    // Add two machines: `old` lists its roles by their former names, and `gpu` is compute-only.
    let specs = eval_nix(&format!(
        r#"let base = import ./cluster.nix;
               old = {{
                 address = "10.90.0.20";
                 roles = [ "chainfire" "aegis" "flaredb" "flashdns" "kindling" "metrics"
                           "plasmavmc-server" "plasmavmc-agent" ];
               }};
               gpu = {{ address = "10.90.0.21"; roles = [ "compute" ]; }};
               cluster = base // {{ nodes = base.nodes // {{ inherit old gpu; }}; }};
           in {ALL_SPECS}"#
    ))?;
    let roles = |node: &str| -> Result<Vec<String>> {
        let output = validate(directory.path(), &specs[node])?.ok()?.stdout;
        Ok(output
            .lines()
            .filter_map(|line| line.split_once(' '))
            .map(|(_process, role)| role.to_owned())
            .collect())
    };

    // Every machine except `gpu` runs the same roles as node01.
    let all_roles = roles("node01")?;
    ensure!(all_roles.len() > 10, "{all_roles:?}");
    for (node, spec) in object(&specs)? {
        ensure!(
            !spec["peers"].to_string().contains("gpu"),
            "{node} connects to a compute-only node"
        );
        ensure!(
            node == "gpu" || roles(node)? == all_roles,
            "{node}: {:?}",
            roles(node)
        );
    }
    ensure!(
        roles("gpu")? == ["guard", "agent", "relay", "node-monitor"],
        "{:?}",
        roles("gpu")
    );
    Ok(())
}

#[test]
fn an_unknown_role_is_refused() -> Result<()> {
    if skip_without_nix() {
        return Ok(());
    }
    let unknown = r#"(import ./lib/spec.nix { nodes.a.roles = [ "compte" ]; } "a").roles"#;
    instantiate("--eval --strict --expr")
        .arg(unknown)
        .expect_failure()?
        .expect_text(&["unknown role `compte`"])
        .map(drop)
}

/// The first release had a NixOS option `settings` for each service. `lib/services.nix` lists those services,
/// and converts their settings to the `overrides` of a spec.
#[test]
fn the_options_of_the_first_release_become_overrides() -> Result<()> {
    if skip_without_nix() {
        return Ok(());
    }
    let directory = tempfile::tempdir()?;
    // Returns the spec of node02 with overrides. `settings_of` is a Nix function that is called with each
    // service's entry in `lib/services.nix`, and returns that service's `settings`. An entry has the
    // service's `role`, and the name of its own `table` in the configuration file.
    let spec_with_settings = |settings_of: &str| {
        eval_nix(&format!(
            r#"let services = import ./lib/services.nix;
                   settingsOf = {settings_of};
                   override = entry: {{
                     name = entry.role;
                     value = services.toOverrides entry (settingsOf entry);
                   }};
                   spec = import ./lib/spec.nix (import ./cluster.nix) "node02";
               in spec // {{ overrides = builtins.listToAttrs (map override services.all); }}"#
        ))
    };

    // Every service gets a log level, and the roles `chainfire` and `agent` get further settings. A setting
    // that is `null` must be left out.
    let valid_spec = spec_with_settings(
        r#"entry:
           let common = { service.log_level = "debug"; };
               byRole = {
                 chainfire = { chainfire.quota_bytes = 17179869184; };
                 agent = { agent = { labels.rack = "b"; shared_dir = null; }; };
               };
           in common // (byRole.${entry.role} or { })"#,
    )?;
    let expected = json!({ "labels": { "rack": "b" }, "service": { "log_level": "debug" } });
    ensure!(valid_spec["overrides"]["agent"] == expected, "{valid_spec}");
    validate(directory.path(), &valid_spec)?.ok()?;

    // `hearthd` refuses an unknown key, and Nix an unknown table.
    let misspelt = spec_with_settings("entry: { ${entry.table}.no_such_key = 1; }")?;
    validate(directory.path(), &misspelt)?
        .expect_failure()?
        .expect_text(&["no_such_key"])?;
    ensure!(
        spec_with_settings("_: { no_such_table.key = 1; }").is_err(),
        "an unknown table is accepted"
    );
    Ok(())
}

/// Stub for the programs that the installer calls. It logs each call to `$HOME/calls`, except for these:
///
/// - `hearth-kindling greet` reports that there is no provisioning server, so the inventory alone decides.
/// - `wipefs --no-act` reports a partition table if `$HOME/used` exists.
/// - `wipefs --all` fails if the kernel command line contains `write-protected`.
/// - `lsblk` lists the disk `right`.
const STUB_SCRIPT: &str = r#"#!/bin/sh
program=$(basename "$0")
case "$program $1" in
'hearth-kindling greet')
    echo alone ;;
'wipefs --no-act')
    if [ -e "$HOME/used" ]; then echo dos; fi ;;
'wipefs --all')
    if grep -q write-protected "$HOME/command-line"; then
        echo 'cannot wipe'
        exit 1
    fi ;;
'lsblk --noheadings')
    echo "$HOME/disks/right" ;;
*)
    echo "$program $*" >>"$HOME/calls" ;;
esac
"#;

/// What the installer finds on the machine that it runs on.
#[derive(Clone, Copy)]
struct FakeMachine {
    mac: &'static str,
    /// The serial number of the only disk, which always holds data.
    disk_serial: &'static str,
    kernel_command_line: &'static str,
}

/// The only machine in the installer's inventory, booted without permission to wipe its disk.
const NODE02: FakeMachine = FakeMachine {
    mac: "52:54:00:90:00:02",
    disk_serial: "right",
    kernel_command_line: "",
};

/// Runs `nix/netboot/install.sh` on `machine`, whose files are created in `dir`. Returns the output and the
/// logged calls.
fn run_installer(dir: &Path, machine: FakeMachine) -> Result<(Output, String)> {
    let _ = fs::remove_dir_all(dir);
    for subdir in ["bin", "net/eth0", "disks"] {
        fs::create_dir_all(dir.join(subdir))?;
    }

    let write_stub = |path: PathBuf| -> Result<()> {
        fs::write(&path, STUB_SCRIPT)?;
        Ok(fs::set_permissions(path, fs::Permissions::from_mode(0o755))?)
    };
    for program in [
        "hearth-kindling",
        "lsblk",
        "nixos-install",
        "systemctl",
        "udevadm",
        "umount",
        "wipefs",
    ] {
        write_stub(dir.join("bin").join(program))?;
    }
    // The machine's partitioning script.
    write_stub(dir.join("partition"))?;
    fs::write(dir.join("calls"), "")?;

    // This file makes the `wipefs` stub report a partition table.
    fs::write(dir.join("used"), "")?;
    fs::write(dir.join("net/eth0/address"), format!("{}\n", machine.mac))?;
    fs::write(dir.join("command-line"), machine.kernel_command_line)?;
    // The last field is the directory of the partitioning script.
    let inventory = format!("{} node02 {} {}\n", NODE02.mac, NODE02.disk_serial, dir.display());
    fs::write(dir.join("machines"), inventory)?;
    // No driver has this device number, so the file looks like a disk but cannot be written to.
    Cmd::new("mknod")
        .arg(dir.join("disks").join(machine.disk_serial))
        .words("b 250 250")
        .ok()?;

    let output = Cmd::new("bash")
        .arg(root().join("nix/netboot/install.sh"))
        .env(
            "PATH",
            format!("{}:/usr/sbin:/usr/bin:/sbin:/bin", dir.join("bin").display()),
        )
        .env("HOME", dir)
        .env("HEARTH_MACHINES", dir.join("machines"))
        .env("HEARTH_COMMAND_LINE", dir.join("command-line"))
        .env("HEARTH_DISKS", dir.join("disks"))
        .env("HEARTH_KINDLING_STATE", dir.join("state"))
        .env("HEARTH_NET", dir.join("net"))
        .env("HEARTH_TARGET", dir.join("target"))
        .run()?;
    Ok((output, fs::read_to_string(dir.join("calls"))?))
}

#[test]
fn the_installer_writes_to_no_disk_but_the_right_one() -> Result<()> {
    if !nix::unistd::Uid::effective().is_root() {
        test_env::unsupported("needs root, to make device files");
        return Ok(());
    }
    let dir = tempfile::tempdir()?;
    let dir = dir.path().join("machine");
    let node02_booted_with = |kernel_command_line| FakeMachine {
        kernel_command_line,
        ..NODE02
    };
    let unknown_machine = FakeMachine {
        mac: "52:54:00:90:00:99",
        ..NODE02
    };
    let with_another_disk = FakeMachine {
        disk_serial: "other",
        ..NODE02
    };
    // How the stub logs a call of the partitioning script, which takes no arguments.
    let partition_call = "partition \n";
    for (machine, message) in [
        (unknown_machine, "in the inventory"),
        (with_another_disk, "available disks: other"),
        // The disk holds data, and no wipe is allowed.
        (node02_booted_with("quiet"), "is not empty"),
        // The wipe is allowed for another node.
        (node02_booted_with("hearth.wipe=node01"), "is not empty"),
        // The wipe is allowed, but fails.
        (
            node02_booted_with("hearth.wipe=node02 write-protected"),
            "cannot wipe",
        ),
    ] {
        let (output, calls) = run_installer(&dir, machine)?;
        output.expect_text(&[message])?;
        ensure!(
            output.code != Some(0) && !calls.contains(partition_call),
            "{output}\n{calls}"
        );
    }

    // With the right disk and permission to wipe it, every step runs in order.
    let (output, calls) = run_installer(&dir, node02_booted_with("quiet hearth.wipe=node02"))?;
    let order = [
        partition_call,
        "nixos-install",
        "hearth-kindling token",
        "umount",
        "systemctl reboot",
    ];
    let positions: Vec<_> = order.iter().map(|call| calls.find(call)).collect();
    ensure!(
        positions.is_sorted() && positions.iter().all(Option::is_some),
        "{output}\n{calls}"
    );
    Ok(())
}

#[test]
fn the_modules_evaluate() -> Result<()> {
    if skip_without_nix() {
        return Ok(());
    }
    let Some(nixpkgs) = std::env::var_os("HEARTH_NIXPKGS") else {
        test_env::unsupported("modules are not evaluated: HEARTH_NIXPKGS names no checkout of nixpkgs");
        return Ok(());
    };
    // Returns what the modules produce for each machine if `options` are added to `services.hearth`.
    let modules = |options: &str| {
        let evaluate = instantiate("--eval --strict --json tests/modules.nix --arg nixpkgs").arg(&nixpkgs);
        evaluate.words("--arg options").arg(options).ok()?.json()
    };

    // Without options, the modules pass on each spec unchanged.
    let plain_specs = eval_nix(&format!("let cluster = import ./cluster.nix; in {ALL_SPECS}"))?;
    for (node, machine) in object(&modules("{ }")?)? {
        let mut expected = json!({ "spec": plain_specs[node], "disabledRoles": [] });
        expected["spec"]["overrides"] = json!({});
        ensure!(*machine == expected, "{node}: the modules produce {machine:#}");
    }

    // Options can disable a role. A service's `settings` are merged with `spec.overrides`.
    let with_options = modules(
        r#"{ metrics.enable = false; plasmavmc-agent.settings.agent.labels.rack = "b"; spec.overrides.agent.vcpus = 2; }"#,
    )?;
    let machine = &with_options["node02"];
    ensure!(machine["disabledRoles"] == json!(["metrics"]), "{machine:#}");
    ensure!(
        machine["spec"]["overrides"] == json!({ "agent": { "labels": { "rack": "b" }, "vcpus": 2 } }),
        "{machine:#}"
    );
    Ok(())
}
