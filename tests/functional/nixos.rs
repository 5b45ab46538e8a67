//! Checks `nix/` as far as is possible without NixOS: `hearthd` accepts the node specs that Nix derives from
//! the inventory, and they produce the same processes as the CLI's specs. If `HEARTH_NIXPKGS` points to a
//! checkout of nixpkgs and `HEARTH_DISKO` to one of disko, the modules and the machines are evaluated too.
//!
//! The inventory, `nix/cluster.nix`, describes all machines. A node spec (`conf/node.toml`) describes one
//! machine, and `hearthd` derives the machine's processes and their settings from it.
//!
//! Covers: hearth-node

use std::fs;
use std::path::{Path, PathBuf};

use anyhow::{Context, Result, ensure};
use hearth_tests::{Cmd, Output, Requirement, Sandbox, program, root};
use serde_json::{Map, Value, json};

mod evaluated;
mod first_boot;
mod installer;
mod inventory;
pub(super) mod machine;
mod update;

/// Nix expression for the specs of all machines. The caller binds `cluster` to an inventory.
const ALL_SPECS: &str = "builtins.mapAttrs (node: _: import ./lib/spec.nix cluster node) cluster.nodes";

/// Returns true and prints a skip message if Debian's `nix-bin` is not installed.
pub(super) fn skip_without_nix() -> bool {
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

    if Cmd::new("nixfmt").words("--version").run().is_err() {
        test_env::unsupported("`nixfmt` is not installed, and not in Debian 12");
        return Ok(());
    }
    let mut format_check = Cmd::new("nixfmt").words("--check");
    for file in &nix_files {
        format_check = format_check.arg(file);
    }
    format_check.ok().map(drop)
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
               spec.issuer = "https://id.example.com";
               cluster = base // {{ inherit spec; nodes = base.nodes // {{ inherit old gpu; }}; }};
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
    // Only the first machine may create the cluster, even if the issuer does not name it.
    for node in ["node02", "gpu"] {
        let data = directory.path().join(node);
        fs::create_dir_all(data.join("conf"))?;
        fs::write(data.join("conf/node.toml"), toml::to_string(&specs[node])?)?;
        let init = Cmd::new(program("hearth")?)
            .words("cluster init --data-dir")
            .arg(data);
        init.expect_failure()?.expect_text(&["it has not joined yet"])?;
    }
    // The last control-plane node has joined, and has no peers.
    let mut last = specs["node02"].clone();
    last["peers"] = json!([]);
    validate(directory.path(), &last)?.ok()?;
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

    // Options can disable a role, unless the node needs it. A service's `settings` are merged with `spec.overrides`.
    let with_options = modules(
        r#"{ metrics.enable = false; aegis.enable = false; plasmavmc-agent.guard.enable = false; plasmavmc-agent.settings.agent.labels.rack = "b"; spec.overrides.agent.vcpus = 2; }"#,
    )?;
    let machine = &with_options["node02"];
    ensure!(
        machine["spec"]["disabled_roles"] == json!(["metrics"]),
        "{machine:#}"
    );
    ensure!(
        machine["spec"]["overrides"] == json!({ "agent": { "labels": { "rack": "b" }, "vcpus": 2 } }),
        "{machine:#}"
    );
    Ok(())
}
