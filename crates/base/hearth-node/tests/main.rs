//! Tests of spec validation, the role table, and how `conf/` behaves across upgrades and edits.
//!
//! The *spec*, `conf/node.toml`, configures a node. A *sync* generates each process's file in `conf/` from
//! it. An *override* is a process's setting in the spec, and an *edit* is a manual change in a generated
//! file.

#![expect(clippy::unwrap_used, reason = "tests")]

mod guards;
mod power_cut;

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::path::Path;

use hearth_node::plan::Plan;
use hearth_node::roles::{self, ROLES};
use hearth_node::{Layout, NodeError, NodeSpec, RoleSet, Source, SpecFile};
use tempfile::TempDir;
use toml::Table;

// The `conf/` directories that the first release, 0.1.0, wrote.
const SINGLE_MACHINE_CONF: &str = include_str!("fixtures/single.txt");
const FIRST_NODE_CONF: &str = include_str!("fixtures/first.txt");
const JOINED_NODE_CONF: &str = include_str!("fixtures/joined.txt");
/// The memory of the machine that wrote the fixtures.
const FIXTURE_MEMORY_MIB: u64 = 24102;

/// Creates a data directory from a fixture, which holds the files of `conf/`, each introduced by `==> NAME`.
fn unpack(fixture: &str) -> TempDir {
    let data = tempfile::tempdir().unwrap();
    fs::create_dir(data.path().join("conf")).unwrap();
    let fixture = fixture.replace("/DATA", data.path().to_str().unwrap());
    // The text before the first file describes the fixture.
    for file in fixture.split("==> ").skip(1) {
        let (name, text) = file.split_once('\n').unwrap();
        fs::write(data.path().join("conf").join(name), text).unwrap();
    }
    data
}

fn load(data: &TempDir) -> Layout {
    let mut layout = Layout::load(data.path()).unwrap();
    layout.memory_mib = FIXTURE_MEMORY_MIB;
    layout
}

fn parse_spec(text: &str) -> Result<NodeSpec, NodeError> {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("node.toml");
    fs::write(&path, text).unwrap();
    SpecFile::read(&path)?.unwrap().spec()
}

/// Returns the layout of the spec `text`, for a data directory that is never accessed.
fn layout_of_spec(text: &str) -> Layout {
    Layout::new(Path::new("/d"), parse_spec(text).unwrap()).unwrap()
}

/// Returns the names of the processes whose roles the first release has, separated by spaces.
fn first_release_process_names(layout: &Layout) -> String {
    let mut processes = layout.processes();
    processes.retain(|process| process.role.is_in_first_release());
    let names: Vec<_> = processes.into_iter().map(|process| process.name).collect();
    names.join(" ")
}

fn replace(path: &Path, from: &str, to: &str) {
    let text = fs::read_to_string(path).unwrap();
    assert!(text.contains(from), "{text}");
    fs::write(path, text.replacen(from, to, 1)).unwrap();
}

/// Sets `key` in the spec to the TOML `value`, rewrites `conf/`, and returns the reloaded node.
fn set_in_spec(data: &TempDir, key: &str, value: &str) -> Layout {
    let mut layout = load(data);
    let mut file = SpecFile::from_spec(data.path(), &layout.spec).unwrap();
    file.set(key, &value.parse().unwrap()).unwrap();
    layout.spec = file.spec().unwrap();
    layout.save_spec().unwrap();
    layout.sync().unwrap();
    load(data)
}

/// What [`setting`] returns as the value of a setting that an edit removed.
const REMOVED: &str = "";

/// Returns the value, as TOML, and the source of the setting `PROCESS.KEY`.
fn setting(layout: &Layout, key: &str) -> (String, Source) {
    let (process_name, _) = key.split_once('.').unwrap();
    let process = layout.process(process_name).unwrap();
    let settings = layout.settings(&process).unwrap();
    let entry = settings.into_iter().find(|setting| setting.key == key).unwrap();
    let value = match entry.value {
        Some(value) => value.to_string(),
        None => REMOVED.to_owned(),
    };
    (value, entry.source)
}

/// Returns the text of each file directly in `conf/`, by file name.
fn conf_files(data: &TempDir) -> BTreeMap<String, String> {
    let mut files = BTreeMap::new();
    for entry in fs::read_dir(data.path().join("conf")).unwrap() {
        let entry = entry.unwrap();
        // Reading fails for subdirectories.
        if let Ok(name) = entry.file_name().into_string()
            && let Ok(text) = fs::read_to_string(entry.path())
        {
            files.insert(name, text);
        }
    }
    files
}

/// Returns every `TABLE.KEY` of a TOML text.
fn keys(text: &str) -> BTreeSet<String> {
    let mut keys = BTreeSet::new();
    for (name, value) in text.parse::<Table>().unwrap() {
        if let Some(table) = value.as_table() {
            keys.extend(table.keys().map(|key| format!("{name}.{key}")));
        }
    }
    keys
}

fn assert_no_edits(layout: &Layout) {
    for process in layout.processes() {
        assert_eq!(
            layout.config(&process).unwrap(),
            layout.config_from_spec(&process)
        );
    }
}

/// Fails if a derived value differs from what the first release wrote, or if a new derived key is not listed
/// in its role's `newer_keys`.
#[test]
fn unedited_files_of_the_first_release_have_no_edits_and_stay_readable_for_it() {
    for fixture in [SINGLE_MACHINE_CONF, FIRST_NODE_CONF, JOINED_NODE_CONF] {
        let data = unpack(fixture);
        let before = conf_files(&data);
        let layout = load(&data);
        layout.spec.validate().unwrap();
        // The first sync is the upgrade. No edit may be detected, either before it or after it.
        assert_no_edits(&layout);
        layout.sync().unwrap();
        assert_no_edits(&layout);
        layout.sync().unwrap();
        assert_eq!(load(&data).spec, layout.spec);

        // Newer settings must add no key to the files that the first release reads.
        set_in_spec(&data, "public.name", "'cloud.example.com'");
        set_in_spec(&data, "aegis.key_of_a_later_release", "1");
        let after = conf_files(&data);
        for (name, text) in &before {
            assert_eq!(keys(&after[name]), keys(text), "{name}");
        }
        assert_eq!(after["processes.toml"], before["processes.toml"]);
        assert_eq!(after["cluster.toml"], before["cluster.toml"]);
        assert!(after["aegis.toml"].contains("public_url = \"https://cloud.example.com:"));
        // The supervisor still runs all processes, including those that `processes.toml` does not list.
        assert_eq!(
            Plan::prepare(data.path()).unwrap().process.len(),
            layout.processes().len()
        );
    }
}

/// Edits `conf/` as an operator would: changes a value, removes a table and adds the process `dhcp`.
fn edit_first_release_files(data: &TempDir, layout: &Layout) {
    replace(
        &layout.conf("agent-node01"),
        "vcpus = 0",
        "# Measured.\nvcpus = 8 # not more",
    );
    replace(
        &layout.conf("flashdns"),
        "[flashdns.forward]\nnetworks = [\"127.0.0.0/8\"]",
        "",
    );
    let dhcp =
        "\n[[process]]\nname = 'dhcp'\nprogram = '/bin/dnsmasq'\nargs = []\nstage = 5\nready = 'unix:/x'\n";
    let plan_with_dhcp = conf_files(data)["processes.toml"].clone() + dhcp;
    fs::write(layout.conf("processes"), plan_with_dhcp).unwrap();
}

#[test]
fn edits_survive_the_upgrade_and_later_changes_of_the_spec() {
    let data = unpack(FIRST_NODE_CONF);
    let layout = load(&data);
    edit_first_release_files(&data, &layout);
    // The first sync is the upgrade.
    layout.sync().unwrap();

    // After the upgrade, the operator edits another file and changes the spec.
    replace(
        &layout.conf("aegis"),
        "[aegis]\n",
        "[aegis]\naudit_keep_days = 9\n",
    );
    set_in_spec(&data, "networks.routed", "'10.9.2.0/23'");
    set_in_spec(&data, "all.service.log_level", "'debug'");
    set_in_spec(&data, "agent-node01.memory_mib", "1");
    set_in_spec(&data, "agent.memory_mib", "2");
    let layout = set_in_spec(&data, "agent.vcpus", "4");

    for (key, value, source) in [
        // An edit wins over an override.
        ("agent-node01.vcpus", "8", Source::FileEdit),
        // An override for a process wins over one for its role.
        ("agent-node01.memory_mib", "1", Source::Override),
        ("flashdns.forward", REMOVED, Source::FileEdit),
        // These two follow from `networks.routed`. The last reverse network is the default `networks.user`.
        ("agent-node01.lan.guests", "\"10.9.2.0\"", Source::Derived),
        (
            "flashdns.reverse_networks",
            r#"["10.9.2.0/24", "10.9.3.0/24", "127.77.0.0/16"]"#,
            Source::Derived,
        ),
        ("aegis.audit_keep_days", "9", Source::FileEdit),
        ("aegis.service.log_level", "\"debug\"", Source::Override),
    ] {
        assert_eq!(setting(&layout, key), (value.to_owned(), source), "{key}");
    }
    assert!(conf_files(&data)["agent-node01.toml"].contains("# Measured.\nvcpus = 8 # not more"));

    // Once the edit is reverted, the override that it hid takes effect.
    assert!(layout.drop_edits("agent.vcpus").unwrap());
    assert_eq!(
        setting(&layout, "agent-node01.vcpus"),
        ("4".to_owned(), Source::Override)
    );

    // The added process survives a change of roles.
    set_in_spec(&data, "roles", "['dns']");
    let plan = Plan::read(data.path()).unwrap();
    let names: Vec<_> = plan.process.into_iter().map(|entry| entry.name).collect();
    assert_eq!(names, ["chainfire-node01", "aegis", "flashdns", "dhcp"]);
}

#[test]
fn a_malformed_file_is_kept_and_fails_only_its_own_process() {
    let data = unpack(SINGLE_MACHINE_CONF);
    let layout = load(&data);
    fs::write(layout.conf("aegis"), "[aegis\n").unwrap();
    layout.sync().unwrap();
    assert_eq!(conf_files(&data)["aegis.toml"], "[aegis\n");
    let error = layout
        .config(&layout.process("aegis").unwrap())
        .unwrap_err()
        .to_string();
    assert!(
        error.contains("aegis.toml") && error.contains("line 1"),
        "{error}"
    );
}

#[test]
fn a_change_keeps_the_comments_of_the_spec_and_refuses_what_is_immutable() {
    let data = unpack(JOINED_NODE_CONF);
    load(&data).sync().unwrap();
    let path = SpecFile::path(data.path());
    replace(
        &path,
        "[networks]\n",
        "# Agreed with the network team.\n[networks]\n",
    );
    set_in_spec(&data, "public.trusted_proxies", "['192.0.2.1']");
    assert!(conf_files(&data)["node.toml"].contains("# Agreed with the network team.\n[networks]\n"));

    // Renaming the node, removing its control plane, or a newer format makes the spec fail to load.
    for (from, to, expected) in [
        (
            "name = \"rack-b\"",
            "name = \"rack-c\"",
            "`name` cannot be changed",
        ),
        ("\"control-plane\", ", "", "cannot gain or lose `control-plane`"),
        ("version = 1", "version = 2\nnew = 1", "has format version 2"),
    ] {
        let original = fs::read(&path).unwrap();
        replace(&path, from, to);
        let error = Layout::load(data.path()).unwrap_err().to_string();
        assert!(error.contains(expected), "{error}");
        fs::write(&path, original).unwrap();
    }
}

#[test]
fn a_single_machine_remembers_its_name() {
    let data = tempfile::tempdir().unwrap();
    let mut layout = Layout::new(data.path(), parse_spec("name = 'lab'").unwrap()).unwrap();
    layout.sync().unwrap();
    // The spec that is inferred from the record of the node's creation has the same name.
    assert_eq!(Layout::as_created(data.path()).unwrap().spec, load(&data).spec);
    layout.spec.name = "node01".parse().unwrap();
    assert!(layout.save_spec().unwrap_err().to_string().contains("keep `lab`"));
}

#[test]
fn a_linked_spec_is_never_replaced() {
    let data = unpack(FIRST_NODE_CONF);
    fs::write(
        data.path().join("spec"),
        "name = 'node01'\naddress = '10.0.0.1'\n",
    )
    .unwrap();
    std::os::unix::fs::symlink("../spec", SpecFile::path(data.path())).unwrap();
    let mut layout = load(&data);
    // Saving an unchanged spec succeeds, because nothing has to be written.
    layout.save_spec().unwrap();
    layout.sync().unwrap();
    layout.spec.roles = vec![RoleSet::ControlPlane];
    assert!(matches!(layout.save_spec(), Err(NodeError::ManagedElsewhere(_))));
    assert!(SpecFile::path(data.path()).is_symlink());
}

#[test]
fn role_sets_include_their_dependencies_for_any_node_name() {
    let joined = "address = '10.0.0.2'\njoined = true\npeers = [{ name = 'a', address = '10.0.0.1' }]";
    for (text, expected) in [
        ("roles = ['store']", "chainfire-1"),
        ("roles = ['identity']", "chainfire-1 aegis"),
        ("roles = ['dns']", "chainfire-1 aegis flashdns"),
        (
            "roles = ['database']",
            "chainfire-1 aegis flaredb-pd flaredb-1 flaredb-gateway",
        ),
        (&format!("roles = ['compute']\n{joined}"), "guard-lab agent-lab"),
    ] {
        let layout = layout_of_spec(&format!("name = 'lab'\n{text}"));
        assert_eq!(first_release_process_names(&layout), expected);
        // The relay is newer than the first release, and only a compute-only node runs it.
        let is_compute_only = text.contains("compute");
        assert_eq!(layout.spec.runs("relay"), is_compute_only, "{text}");
    }
}

#[test]
fn local_nodes_and_processes_are_named_after_the_node() {
    assert_eq!(
        layout_of_spec("name = 'lab'\nlocal_nodes = 2").spec.node_names(),
        ["lab", "lab2"]
    );
    assert_eq!(
        layout_of_spec("name = 'r09'\nlocal_nodes = 2").spec.node_names(),
        ["r09", "r10"]
    );
    let dns = layout_of_spec("name = 'dns'\naddress = '10.0.0.1'");
    // A process's cluster-wide name ends in the name of its node.
    assert_eq!(dns.process("flashdns").unwrap().cluster_wide_name, "flashdns-dns");
}

#[test]
fn the_role_table_is_consistent() {
    let three_nodes_spec = "name = 'a'\nlocal_nodes = 3\nlocal_members = 3";
    // No two processes share a port.
    for text in [
        three_nodes_spec,
        &format!("{three_nodes_spec}\nbase_port = 20000"),
        "name = 'a'\naddress = '10.0.0.1'",
    ] {
        let ports: Vec<u16> = layout_of_spec(text)
            .processes()
            .into_iter()
            .flat_map(|process| process.ports)
            .collect();
        assert_eq!(
            ports.iter().collect::<BTreeSet<_>>().len(),
            ports.len(),
            "{ports:?}"
        );
    }

    // Further processes of a role count up from the role's standard ports.
    let three_nodes = layout_of_spec(three_nodes_spec);
    assert_eq!(
        three_nodes.chainfire_endpoints(),
        ["127.0.0.1:2379", "127.0.0.1:2381", "127.0.0.1:2383"]
    );
    assert_eq!(three_nodes.process("chainfire-3").unwrap().ports, [2383, 2384]);
    assert_eq!(three_nodes.process("flaredb-3").unwrap().ports, [20162]);
}

#[test]
fn no_role_starts_before_a_role_that_it_needs() {
    for role in ROLES {
        assert!(
            role.needs
                .iter()
                .all(|name| roles::find(name).unwrap().stage <= role.stage),
            "{}",
            role.name
        );
    }
}

#[test]
fn errors_for_invalid_specs_name_the_invalid_key() {
    for (text, expected) in [
        ("local_nodes = 0", "`local_nodes`"),
        ("local_nodes = 99", "`local_nodes`"),
        ("local_members = 4", "`local_members`"),
        ("domain = 'local'", "`domain`"),
        ("domain = 'a..b'", "`domain`"),
        ("base_port = 80", "`base_port`"),
        ("address = '127.0.0.1'", "`address`"),
        ("address = '10.0.0.1'\nlocal_nodes = 2", "`address`"),
        (
            "address = '10.0.0.1'\njoined = true\nroles = ['compute']",
            "`peers`",
        ),
        ("roles = []", "`roles`"),
        ("roles = ['compute']", "needs a control plane"),
        ("roles = ['dsn']", "unknown variant `dsn`"),
        ("networks.routed = '10.77.0.1/16'", "did you mean 10.77.0.0/16"),
        ("networks.routed6 = 'fd00::/48'", "`networks.routed6`"),
        ("networks.routed6 = 'fe80::/64'", "`networks.routed6`"),
        ("networks.routed6 = '10.0.0.0/8'", "not an IPv6 network"),
        ("networks.user = '10.1.0.0/16'", "`networks.user`"),
        ("public.name = 'https://a.example'", "`public.name`"),
        ("public.url = 'https://a.example/path'", "`public.url`"),
        ("public.address = '192.0.2.9'", "`public.address`"),
        (
            "address = '192.0.2.9'\npublic.address = '192.0.2.9'",
            "a node's own address",
        ),
        ("public.key = '/k'", "together"),
        ("public.trusted_proxies = ['proxy']", "`public.trusted_proxies`"),
        ("overrides.agnet.vcpus = 1", "`agnet`"),
        ("colour = 1", "line 2"),
    ] {
        let error = parse_spec(&format!("name = 'a'\n{text}"))
            .unwrap_err()
            .to_string();
        assert!(error.contains(expected), "{text}: {error}");
    }
}

#[test]
fn a_spec_may_have_a_byte_order_mark_and_windows_line_endings() {
    assert_eq!(
        parse_spec("\u{feff}version = 1\r\nname = 'a'\r\n").unwrap(),
        parse_spec("name = 'a'").unwrap()
    );
}

/// The spec that NixOS gives the first machine of three, without its last line.
const LINKED_SPEC: &str = "name = 'a'\naddress = '10.0.0.1'\nissuer = 'https://10.0.0.1:8443'\n\
                           peers = [{ name = 'b', address = '10.0.0.2' }]\n";

#[test]
fn the_data_directory_says_whether_a_node_has_joined() {
    for last_line in ["", "joined = false", "joined = true"] {
        for joined in [false, true] {
            let data = unpack("");
            fs::write(data.path().join("spec"), format!("{LINKED_SPEC}{last_line}")).unwrap();
            std::os::unix::fs::symlink("../spec", SpecFile::path(data.path())).unwrap();
            let file = SpecFile::read(&SpecFile::path(data.path())).unwrap().unwrap();
            let layout = Layout::new(data.path(), file.spec_as(joined).unwrap()).unwrap();
            layout.save_spec().unwrap();
            layout.sync().unwrap();

            assert_eq!(load(&data).spec.joined, joined, "{last_line}");
            assert_eq!(
                Layout::from_spec_file(data.path(), &file).unwrap().spec.joined,
                joined
            );
            load(&data).save_spec().unwrap();
            assert!(SpecFile::is_managed(data.path()));
        }
    }
}

#[test]
fn the_last_control_plane_node_needs_no_peers_and_stays_joined() {
    let data = unpack(JOINED_NODE_CONF);
    let mut layout = load(&data);
    layout.spec.peers.clear();
    layout.save_spec().unwrap();
    layout.sync().unwrap();
    assert!(load(&data).spec.joined && load(&data).spec.peers.is_empty());

    // An address change rewrites `conf/cluster.toml`.
    let address = [192, 0, 2, 77].into();
    let moved = Layout::with_address(data.path(), address).unwrap().unwrap();
    moved.save_address().unwrap();
    let spec = load(&data).spec;
    assert_eq!(spec.address, Some(address));
    assert!(spec.joined && spec.peers.is_empty());

    // A new node could not reach its cluster with that spec.
    let file = SpecFile::read(&SpecFile::path(data.path())).unwrap().unwrap();
    let error = file.spec_for_join().unwrap_err();
    assert!(error.to_string().contains("`peers`"), "{error}");
}

#[test]
fn the_guard_can_be_disabled_only_where_no_agent_runs() {
    let error = parse_spec("name = 'a'\ndisabled_roles = ['guard']").unwrap_err();
    assert!(error.to_string().contains("disable both or neither"), "{error}");
    parse_spec("name = 'a'\ndisabled_roles = ['guard', 'agent']").unwrap();
    parse_spec("name = 'a'\ndisabled_roles = ['guard']\nroles = ['control-plane']").unwrap();
}

#[test]
fn a_new_node_that_relies_on_its_peers_cannot_create_a_cluster() {
    let must_join = |text: &str| parse_spec(text).unwrap().joined;
    assert!(!must_join(LINKED_SPEC));
    assert!(must_join(&format!("{LINKED_SPEC}joined = true")));
    assert!(must_join(&format!("{LINKED_SPEC}roles = ['compute']")));
    assert!(must_join(&format!("{LINKED_SPEC}roles = ['witness']")));
    assert!(must_join(&LINKED_SPEC.replace("10.0.0.1:8443", "10.0.0.2:8443")));
    assert!(!must_join(
        &LINKED_SPEC.replace("10.0.0.1:8443", "id.example.com")
    ));
}

#[test]
fn a_disabled_role_has_no_process_and_is_not_relied_on() {
    let layout = layout_of_spec(&format!("{LINKED_SPEC}disabled_roles = ['metrics', 'flashdns']"));
    assert!(layout.process("metrics").is_none() && layout.process("flashdns").is_none());
    let agent = layout.config_from_spec(&layout.process("agent-a").unwrap());
    assert_eq!(agent["agent"]["resolvers"][0].as_str(), Some("10.0.0.2:5300"));

    for (role, expected) in [
        ("metrcs", "no role `metrcs`"),
        ("chainfire", "cannot work without"),
    ] {
        let error = parse_spec(&format!("name = 'a'\ndisabled_roles = ['{role}']")).unwrap_err();
        assert!(error.to_string().contains(expected), "{error}");
    }
}
