//! The NixOS side (`nix/`): what can be said of it without NixOS. The configuration files that it makes of the inventory are
//! those that `hearth` writes, and `hearthd` reads them; where `HEARTH_NIXPKGS` names a checkout of nixpkgs, and
//! `HEARTH_DISKO` one of disko, the modules and the machines are evaluated, too.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};

use anyhow::{Context, Result, ensure};
use hearth_tests::{Cmd, Need, Output, Sandbox, program, root};
use serde_json::{Map, Value, json};

const DATA: &str = "/var/lib/hearth";
/// Names of disko's options that partitions are described with (disko's `lib/types`: disk, gpt, filesystem).
const DISKO: &[(&str, &[&str])] = &[
    ("disk", &["type", "device", "content"]),
    ("gpt", &["type", "partitions"]),
    ("partition", &["type", "size", "content", "priority", "label"]),
    (
        "filesystem",
        &["type", "format", "mountpoint", "mountOptions", "extraArgs"],
    ),
];

/// True, with a line that says so, where Debian's `nix-bin` is missing.
fn is_left_out() -> bool {
    let missing = Cmd::new("nix-instantiate").words("--version").run().is_err();
    if missing {
        println!("SKIPPED: needs `nix-instantiate` (apt-get install nix-bin)");
    }
    missing
}

fn instantiate(words: &str) -> Cmd {
    Cmd::new("nix-instantiate")
        // Nothing is built, and nothing is kept.
        .env("NIX_REMOTE", "dummy://")
        .words(words)
        .dir(&root().join("nix"))
        .limit_s(120)
}

/// The value of an expression that needs nothing but Nix.
fn value(expression: &str) -> Result<Value> {
    instantiate("--eval --strict --json --expr")
        .arg(expression)
        .ok()?
        .json()
}

fn object(value: &Value) -> Result<&Map<String, Value>> {
    value.as_object().with_context(|| format!("no table: {value}"))
}

fn text<'a>(value: &'a Value, key: &str) -> Result<&'a str> {
    value[key]
        .as_str()
        .with_context(|| format!("no `{key}` in {value}"))
}

/// `hearthd`, asked about a configuration file.
fn hearthd(role: &str, question: &str, folder: &Path, settings: &Value) -> Result<Output> {
    let file = folder.join(format!("{role}.toml"));
    fs::write(&file, toml::to_string(settings)?)?;
    Cmd::new(program("hearthd")?)
        .words(&format!("{role} {question} --config"))
        .arg(file)
        .ok()
}

fn files(folder: &Path, ending: &str) -> Result<Vec<PathBuf>> {
    let mut found = vec![];
    for entry in fs::read_dir(folder)? {
        let path = entry?.path();
        if path.is_dir() {
            found.extend(files(&path, ending)?);
        } else if path.extension().is_some_and(|own| own == ending) {
            found.push(path);
        }
    }
    Ok(found)
}

#[test]
fn every_file_parses() -> Result<()> {
    if is_left_out() {
        return Ok(());
    }
    let mut parse = instantiate("--parse");
    let all = files(&root().join("nix"), "nix")?;
    ensure!(all.len() > 20, "where are the files? {all:?}");
    for file in &all {
        parse = parse.arg(file);
    }
    parse.ok()?;
    for (program, question) in [("nixfmt", "--check"), ("deadnix", "--fail")] {
        if Cmd::new(program).words("--version").run().is_err() {
            test_env::unsupported(format_args!("`{program}` is not installed, and not in Debian 12"));
            continue;
        }
        let look = all.iter().fold(Cmd::new(program).words(question), Cmd::arg);
        look.ok()?;
    }
    let lock: Value = serde_json::from_str(&fs::read_to_string(root().join("nix/flake.lock"))?)?;
    let inputs = object(&lock["nodes"]["root"]["inputs"])?;
    for name in inputs.keys() {
        let pinned = &lock["nodes"][name]["locked"];
        ensure!(
            text(pinned, "rev")?.len() == 40 && text(pinned, "narHash")?.starts_with("sha256-"),
            "{pinned}"
        );
    }
    Ok(())
}

/// Whoever is named there must be different from the others, and everything that is named must exist.
#[test]
fn the_inventory_is_sound() -> Result<()> {
    if is_left_out() {
        return Ok(());
    }
    let cluster = value("import ./cluster.nix")?;
    let nodes = object(&cluster["nodes"])?;
    ensure!(
        nodes.contains_key(text(&cluster, "first")?),
        "nobody begins the cluster"
    );
    for key in ["mac", "address", "diskSerial"] {
        let different: BTreeSet<&str> = nodes
            .values()
            .map(|node| text(node, key))
            .collect::<Result<_>>()?;
        ensure!(
            different.len() == nodes.len(),
            "two machines have the same `{key}`: {different:?}"
        );
    }
    for (node, machine) in nodes {
        for role in machine["roles"].as_array().context("no roles")? {
            let module = format!("nix/modules/{}.nix", role.as_str().context("no name")?);
            ensure!(root().join(&module).is_file(), "{node}: there is no {module}");
        }
        let disk = value(&format!("import ./nodes/{node}/disko.nix"))?;
        let disk = &disk["disko"]["devices"]["disk"]["main"];
        let serial = text(machine, "diskSerial")?;
        ensure!(
            text(disk, "device")? == format!("/dev/disk/by-serial/{serial}"),
            "{disk}"
        );
        known_to_disko("disk", disk)?;
        known_to_disko("gpt", &disk["content"])?;
        for partition in object(&disk["content"]["partitions"])?.values() {
            known_to_disko("partition", partition)?;
            known_to_disko("filesystem", &partition["content"])?;
        }
    }
    Ok(())
}

fn known_to_disko(kind: &str, value: &Value) -> Result<()> {
    let (_, names) = DISKO
        .iter()
        .find(|(name, _)| *name == kind)
        .context("unknown kind")?;
    for key in object(value)?.keys() {
        ensure!(
            names.contains(&key.as_str()),
            "disko's {kind} has no option `{key}`"
        );
    }
    Ok(())
}

/// The first machine's files are what `hearth` writes for it; all machines' files are what `hearthd` reads.
#[test]
fn machines_get_the_files_that_hearth_would_write() -> Result<()> {
    if is_left_out() {
        return Ok(());
    }
    let Some(sandbox) = Sandbox::enter(&[Need::Program("ip", "iproute2")])? else {
        return Ok(());
    };
    let alone = value(
        "let c = import ./cluster.nix; in { address = c.nodes.${c.first}.address; processes = \
         import ./lib/processes.nix (c // { nodes = { ${c.first} = c.nodes.${c.first}; }; }) c.first; }",
    )?;
    Cmd::new("ip")
        .words(&format!("address add {}/32 dev lo", text(&alone, "address")?))
        .ok()?;
    let data = sandbox.path().join("d");
    Cmd::new(program("hearth")?)
        .words("cluster init --address")
        .arg(text(&alone, "address")?)
        .arg("--data-dir")
        .arg(&data)
        .env("HOME", sandbox.path())
        .ok()?;
    let mut written = BTreeMap::new();
    for file in files(&data.join("conf"), "toml")? {
        let name = file
            .file_stem()
            .context("no name")?
            .to_string_lossy()
            .into_owned();
        if name != "cluster" && name != "processes" {
            let text = fs::read_to_string(&file)?.replace(&data.display().to_string(), DATA);
            written.insert(name, toml::from_str::<Value>(&text)?);
        }
    }
    let processes = object(&alone["processes"])?;
    let expected: BTreeMap<String, Value> = processes
        .iter()
        .map(|(name, process)| (name.clone(), process["settings"].clone()))
        .collect();
    for (name, settings) in &written {
        ensure!(
            expected.get(name) == Some(settings),
            "nix/lib/processes.nix differs from what hearth writes for {name}\nhearth: {settings:#}\nNix:    {:#}",
            expected.get(name).unwrap_or(&Value::Null)
        );
    }
    ensure!(
        written.len() == expected.len(),
        "{:?} are not written",
        expected.keys()
    );

    let all = value(
        "let c = import ./cluster.nix; in builtins.mapAttrs (n: _: import ./lib/processes.nix c n) c.nodes",
    )?;
    for machine in object(&all)?.values() {
        for process in object(machine)?.values() {
            hearthd(
                text(process, "role")?,
                "--check-config",
                sandbox.path(),
                &process["settings"],
            )?;
        }
    }
    Ok(())
}

/// Options are read from the sources of the configuration structs; `hearthd` itself says which keys there are.
#[test]
fn options_are_the_keys_that_hearthd_has() -> Result<()> {
    if is_left_out() {
        return Ok(());
    }
    let folder = tempfile::tempdir()?;
    let processes = value("let c = import ./cluster.nix; in import ./lib/processes.nix c c.first")?;
    for process in object(&processes)?.values() {
        let role = text(process, "role")?;
        let described = value(&format!("import ./lib/structs.nix \"{role}\""))?;
        let dumped = hearthd(role, "--dump-config", folder.path(), &process["settings"])?;
        let dumped: Value = toml::from_str(&dumped.stdout)?;
        described_as(&described, &dumped).with_context(|| format!("options of {role}"))?;
    }
    Ok(())
}

/// Whether a value fits the type that `structs.nix` gives its key.
fn described_as(kind: &Value, value: &Value) -> Result<()> {
    let fits = match (kind.as_str(), value) {
        (Some("any"), _) => true,
        (Some("string"), Value::String(_)) | (Some("bool"), Value::Bool(_)) => true,
        (Some("unsigned"), Value::Number(number)) => number.is_u64(),
        (None, Value::String(name)) => kind["oneOf"]
            .as_array()
            .is_some_and(|all| all.contains(&json!(name))),
        (None, Value::Array(items)) => {
            for item in items {
                described_as(&kind["list"], item)?;
            }
            true
        }
        (None, Value::Object(table)) => {
            for (key, value) in table {
                let inner = match kind.get("map") {
                    Some(inner) => inner,
                    None => kind["table"][key]
                        .get("type")
                        .with_context(|| format!("there is no option `{key}`"))?,
                };
                described_as(inner, value).with_context(|| format!("`{key}`"))?;
            }
            true
        }
        _ => false,
    };
    ensure!(fits, "{value} is not of the type {kind}");
    Ok(())
}

/// Programs that the installer calls, which only write down that they were called.
const STAND_IN: &str = "#!/bin/sh\n\
    case \"$(basename \"$0\") $1\" in\n\
    'hearth-kindling greet') echo alone ;;\n\
    'wipefs --no-act') [ ! -e \"$HOME/used\" ] || echo dos ;;\n\
    *) echo \"$(basename \"$0\") $*\" >>\"$HOME/calls\" ;;\n\
    esac\n";

/// What `nix/netboot/install.sh` does on a machine with this network card, this disk and this kernel command line.
fn installing(folder: &Path, card: &str, disk: &str, command_line: &str) -> Result<(Output, String)> {
    let _ = fs::remove_dir_all(folder);
    for inner in ["bin", "net/eth0", "disks"] {
        fs::create_dir_all(folder.join(inner))?;
    }
    let stand_in = |path: PathBuf| -> Result<()> {
        fs::write(&path, STAND_IN)?;
        Ok(fs::set_permissions(path, fs::Permissions::from_mode(0o755))?)
    };
    for program in [
        "hearth-kindling",
        "nixos-install",
        "systemctl",
        "umount",
        "wipefs",
    ] {
        stand_in(folder.join("bin").join(program))?;
    }
    stand_in(folder.join("partition"))?;
    fs::write(folder.join("calls"), "")?;
    fs::write(folder.join("used"), "")?;
    fs::write(folder.join("net/eth0/address"), format!("{card}\n"))?;
    fs::write(folder.join("command-line"), command_line)?;
    let machines = format!("52:54:00:90:00:02 node02 right {}\n", folder.display());
    fs::write(folder.join("machines"), machines)?;
    // A number that no driver has: the node is a disk's, and nobody can write to it.
    Cmd::new("mknod")
        .arg(folder.join("disks").join(disk))
        .words("b 250 250")
        .ok()?;
    let output = Cmd::new("bash")
        .arg(root().join("nix/netboot/install.sh"))
        .env(
            "PATH",
            format!("{}:/usr/sbin:/usr/bin:/sbin:/bin", folder.join("bin").display()),
        )
        .env("HOME", folder)
        .env("HEARTH_MACHINES", folder.join("machines"))
        .env("HEARTH_COMMAND_LINE", folder.join("command-line"))
        .env("HEARTH_DISKS", folder.join("disks"))
        .env("HEARTH_NET", folder.join("net"))
        .env("HEARTH_TARGET", folder.join("target"))
        .run()?;
    Ok((output, fs::read_to_string(folder.join("calls"))?))
}

#[test]
fn the_installer_writes_to_no_disk_but_the_right_one() -> Result<()> {
    if !nix::unistd::Uid::effective().is_root() {
        test_env::unsupported("needs root, to make device files");
        return Ok(());
    }
    let folder = tempfile::tempdir()?;
    let folder = folder.path().join("machine");
    let card = "52:54:00:90:00:02";
    for (card, disk, command_line, why) in [
        ("52:54:00:90:00:99", "right", "", "in the inventory"),
        (card, "other", "", "there are: other"),
        (card, "right", "quiet", "holds something"),
        (card, "right", "hearth.wipe=node01", "holds something"),
    ] {
        let (output, calls) = installing(&folder, card, disk, command_line)?;
        output.says(&[why])?;
        ensure!(
            output.code != Some(0) && !calls.contains("partition \n"),
            "{output}\n{calls}"
        );
    }
    let (output, calls) = installing(&folder, card, "right", "quiet hearth.wipe=node02")?;
    let order = [
        "partition \n",
        "nixos-install",
        "hearth-kindling token",
        "umount",
        "systemctl reboot",
    ];
    let found: Vec<_> = order.iter().map(|call| calls.find(call)).collect();
    ensure!(
        found.is_sorted() && found.iter().all(Option::is_some),
        "{output}\n{calls}"
    );
    Ok(())
}

#[test]
fn modules_and_machines_evaluate() -> Result<()> {
    if is_left_out() {
        return Ok(());
    }
    let Some(nixpkgs) = std::env::var_os("HEARTH_NIXPKGS") else {
        test_env::unsupported("modules are not evaluated: HEARTH_NIXPKGS names no checkout of nixpkgs");
        return Ok(());
    };
    let made = instantiate("--eval --strict --json tests/modules.nix --arg nixpkgs")
        .arg(&nixpkgs)
        .ok()?
        .json()?;
    let plain = value(
        "let c = import ./cluster.nix; in builtins.mapAttrs (n: _: import ./lib/processes.nix c n) c.nodes",
    )?;
    for (node, processes) in object(&made)? {
        for (name, process) in object(processes)? {
            ensure!(
                *process == plain[node][name],
                "{node}, {name}: the modules make {process:#}"
            );
        }
    }
    let Some(disko) = std::env::var_os("HEARTH_DISKO").filter(|_| Path::new(&nixpkgs).join("nixos").is_dir())
    else {
        test_env::unsupported(
            "machines are not evaluated: HEARTH_NIXPKGS has no `nixos`, or HEARTH_DISKO names no checkout",
        );
        return Ok(());
    };
    let machines = instantiate("--eval --strict --json tests/machines.nix --arg nixpkgs")
        .arg(&nixpkgs)
        .words("--arg disko")
        .arg(disko)
        .limit_s(600)
        .ok()?
        .json()?;
    for (name, machine) in object(&machines)? {
        ensure!(machine["failed"] == json!([]), "{name}: {machine:#}");
    }
    Ok(())
}
