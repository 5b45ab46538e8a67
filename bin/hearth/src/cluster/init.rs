//! `hearth cluster init`: creates everything that must exist before the first process runs.
//!
//! Idempotent and resumable: existing files are kept, missing ones are created atomically, and
//! conf/cluster.toml, which marks a finished node, is written last.
//!
//! The node *spec* (conf/node.toml) holds a node's settings. A [`Layout`] derives the node's paths and
//! processes from the spec.

use std::fs;
use std::net::{IpAddr, UdpSocket};
use std::os::unix::fs::PermissionsExt;
use std::path::Path;
use std::time::SystemTime;

use anyhow::{Context, Result};
use hearth_disk::durable;
use hearth_node::{NodeSpec, RoleSet, SpecFile, pki};
use hearth_service::pki::{Authority, write_private};
use hearth_types::ErrorKind;
use rand::distr::{Alphanumeric, SampleString};

use super::layout::Layout;
use crate::cli::cluster::ClusterOptions;
use crate::failure::fail;

const DEFAULT_NAME: &str = "node01";
/// Gives about 256 bits of entropy.
const BOOTSTRAP_TOKEN_LENGTH: usize = 43;
/// Agents use the directory of shared volumes only while it contains this file.
const SHARED_MARKER_FILE: &str = ".hearth-shared";
const SHARED_MARKER_TEXT: &str =
    "Volumes of the class `shared` are kept here; every node sees this directory.\n";

/// Creates any missing files. Returns the node's layout, and whether the node is new.
pub(crate) fn run(data: &Path, options: &ClusterOptions) -> Result<(Layout, bool)> {
    let layout = resolve(data, options)?;
    let is_new = !Layout::exists(data);
    if is_new {
        if layout.spec.joined {
            return Err(fail(
                ErrorKind::FailedPrecondition,
                format!(
                    "the node spec in `{}` is that of a node that joins a cluster, and it has not joined yet",
                    data.display()
                ),
                "run `hearth join`",
            ));
        }
        super::missing_data::check_no_leftover_member(&layout)?;
        if let Some(address) = layout.spec.address {
            check_own_address(address)?;
        }
        super::supervisor::check_ports_are_free(&layout)?;
        super::guest_network::check(&layout.spec)?;
    }
    complete_setup(&layout)?;
    Ok((layout, is_new))
}

/// Returns the layout of the existing node, or else of the node that the spec file or the options describe.
/// Writes nothing.
pub(crate) fn resolve(data: &Path, options: &ClusterOptions) -> Result<Layout> {
    let layout = if Layout::exists(data) {
        Layout::load(data)?
    } else if let Some(file) = SpecFile::read(&SpecFile::path(data))? {
        Layout::new(data, file.spec()?)?
    } else {
        return Ok(Layout::new(data, new_spec(options)?)?);
    };
    check_options(&layout, options)?;
    Ok(layout)
}

fn new_spec(options: &ClusterOptions) -> Result<NodeSpec> {
    let name = match &options.name {
        Some(name) => name.clone(),
        None => DEFAULT_NAME.parse()?,
    };
    let mut spec = NodeSpec::new(name);
    // Without an address or a choice of roles, one machine runs a whole three-node cluster.
    let simulates_cluster = options.address.is_none() && options.only.is_empty();
    spec.local_nodes = options.nodes.unwrap_or(if simulates_cluster { 3 } else { 1 });
    // These are the Raft members of the stores. Never use two: the failure of either would lose the quorum.
    spec.local_members = if spec.local_nodes >= 3 { 3 } else { 1 };
    spec.domain = options.domain.clone().unwrap_or(spec.domain);
    spec.base_port = options.base_port;
    spec.networks.routed = options.guest_network.unwrap_or(spec.networks.routed);
    spec.networks.routed6 = options.guest_network6;
    spec.address = options.address;
    spec.public.name.clone_from(&options.public_name);
    if !options.only.is_empty() {
        spec.roles.clone_from(&options.only);
    }
    spec.validate()?;
    Ok(spec)
}

/// Fails if `address` does not belong to this machine, or is a loopback or unspecified address that others
/// cannot reach.
pub(crate) fn check_own_address(address: IpAddr) -> Result<()> {
    let is_reachable = !address.is_loopback() && !address.is_unspecified();
    // Only an address of this machine can be bound.
    if is_reachable && UdpSocket::bind((address, 0)).is_ok() {
        return Ok(());
    }
    Err(fail(
        ErrorKind::InvalidArgument,
        format!("{address} is not an address at which other machines can reach this one"),
        "`ip -brief address` lists this machine's addresses",
    ))
}

/// A command-line option beside its counterpart in the existing spec.
struct Comparison {
    flag: &'static str,
    /// The key with which `hearth node config set` can change the setting, if there is one.
    config_key: Option<&'static str>,
    /// `None` if the option was not given.
    requested: Option<String>,
    /// `None` if the spec does not set it.
    current: Option<String>,
}

fn compare_options(spec: &NodeSpec, options: &ClusterOptions) -> [Comparison; 9] {
    [
        Comparison {
            flag: "--name",
            config_key: None,
            requested: options.name.as_ref().map(ToString::to_string),
            current: Some(spec.name.to_string()),
        },
        Comparison {
            flag: "--address",
            config_key: None,
            requested: options.address.map(|address| address.to_string()),
            current: spec.address.map(|address| address.to_string()),
        },
        Comparison {
            flag: "--nodes",
            config_key: None,
            requested: options.nodes.map(|count| count.to_string()),
            current: Some(spec.local_nodes.to_string()),
        },
        Comparison {
            flag: "--domain",
            config_key: None,
            requested: options.domain.clone(),
            current: Some(spec.domain.clone()),
        },
        Comparison {
            flag: "--base-port",
            config_key: None,
            requested: options.base_port.map(|port| port.to_string()),
            current: spec.base_port.map(|port| port.to_string()),
        },
        Comparison {
            flag: "--guest-network",
            config_key: Some("networks.routed"),
            requested: options.guest_network.map(|network| network.to_string()),
            current: Some(spec.networks.routed.to_string()),
        },
        Comparison {
            flag: "--guest-network6",
            config_key: Some("networks.routed6"),
            requested: options.guest_network6.map(|network| network.to_string()),
            current: spec.networks.routed6.map(|network| network.to_string()),
        },
        Comparison {
            flag: "--only",
            config_key: Some("roles"),
            requested: sorted_role_list(&options.only),
            current: sorted_role_list(&spec.roles),
        },
        Comparison {
            flag: "--public-name",
            config_key: Some("public.name"),
            requested: options.public_name.clone(),
            current: spec.public.name.clone(),
        },
    ]
}

/// Joins the names of the roles with commas, in a canonical order. Returns `None` if there are no roles.
fn sorted_role_list(roles: &[RoleSet]) -> Option<String> {
    if roles.is_empty() {
        return None;
    }
    let names: std::collections::BTreeSet<_> = roles.iter().map(|role| role.as_str()).collect();
    Some(Vec::from_iter(names).join(","))
}

/// Checks that the options match the existing spec. Options can configure a new node, but cannot change an
/// existing one.
pub(super) fn check_options(layout: &Layout, options: &ClusterOptions) -> Result<()> {
    for comparison in compare_options(&layout.spec, options) {
        if comparison.requested == comparison.current {
            continue;
        }
        let Some(requested) = comparison.requested else {
            continue;
        };
        let flag = comparison.flag;
        let current = match comparison.current {
            Some(value) => format!("with {flag} {value}"),
            None => format!("without {flag}"),
        };
        let alternative = match comparison.config_key {
            Some(key) => format!("change it with `hearth node config set {key} {requested}`"),
            None => "stop it with `hearth down` and create another with --data-dir".to_owned(),
        };
        return Err(fail(
            ErrorKind::FailedPrecondition,
            format!("the cluster in `{}` was created {current}", layout.data.display()),
            format!("omit {flag} to use it, or {alternative}"),
        ));
    }
    Ok(())
}

/// Creates the missing directories and certificates, and brings the configuration files up to date.
pub(crate) fn complete_setup(layout: &Layout) -> Result<()> {
    layout.check_config_versions()?;
    super::missing_data::check_keys(layout)?;
    create_directories(layout)?;
    // A joined node gets its certificates from the cluster.
    if !layout.spec.joined {
        create_secrets(layout)?;
    }
    Ok(layout.sync()?)
}

pub(crate) fn create_directories(layout: &Layout) -> Result<()> {
    let is_new = !layout.data.exists();
    let data_dir_itself = "";
    for name in [data_dir_itself, "conf", "pki", "log", "run", "shared"] {
        let path = layout.data.join(name);
        durable::create_dir_all(&path, durable::DEFAULT_DIR_MODE)
            .with_context(|| format!("cannot create the directory `{}`", path.display()))?;
    }

    // These directories hold keys, password hashes and guest disks, so they are made private. An existing
    // data directory keeps its mode, because it may hold other files too.
    let private = || fs::Permissions::from_mode(0o700);
    if is_new {
        fs::set_permissions(&layout.data, private())?;
    }
    fs::set_permissions(layout.data.join("pki"), private())?;

    // With several machines, the directory is shared only if the operator mounts it on all of them, so the
    // marker is not created automatically. A drill (a trial restore beside the live cluster) gets no marker
    // either, because it must not write to shared storage.
    let is_single_machine = layout.spec.address.is_none();
    let marker = layout.shared_dir().join(SHARED_MARKER_FILE);
    if is_single_machine && !marker.exists() && !pki::is_drill(layout) {
        durable::write(&marker, SHARED_MARKER_TEXT.as_bytes(), 0o666)
            .with_context(|| format!("cannot write `{}`", marker.display()))?;
    }
    Ok(())
}

/// Creates the secrets of the cluster's first node, unless they exist: the CA, the certificates, the seal
/// keys that encrypt stored secrets, and the bootstrap token that creates the first administrator.
fn create_secrets(layout: &Layout) -> Result<()> {
    let cert = layout.pki("ca.crt");
    let key = layout.pki("ca.key");
    if !cert.exists() {
        // Write the certificate after the key. If a crash leaves no certificate, nothing has been signed yet,
        // so the next run can safely replace the key.
        let authority = Authority::create(&layout.spec.domain, SystemTime::now())?;
        write_private(&key, authority.key_pem().as_bytes())?;
        write_private(&cert, authority.cert_pem().as_bytes())?;
        fs::set_permissions(&cert, fs::Permissions::from_mode(0o644))?;
    }
    for process in layout.processes() {
        pki::ensure_process(layout, &process)?;
    }
    pki::ensure_operator(layout)?;
    write_secret_if_missing(&layout.pki("seal.key"), &rand::random::<[u8; 32]>())?;
    write_secret_if_missing(&layout.pki("dns-seal.key"), &rand::random::<[u8; 32]>())?;
    let token = Alphanumeric.sample_string(&mut rand::rng(), BOOTSTRAP_TOKEN_LENGTH);
    write_secret_if_missing(&layout.pki("bootstrap.token"), token.as_bytes())
}

/// Writes a private file unless it exists.
pub(crate) fn write_secret_if_missing(path: &Path, contents: &[u8]) -> Result<()> {
    if path.exists() {
        return Ok(());
    }
    Ok(write_private(path, contents)?)
}

#[cfg(test)]
mod tests {
    use std::os::linux::net::SocketAddrExt;
    use std::os::unix::net::{SocketAddr, UnixListener};

    use hearth_service::tls::Identity;

    use super::*;
    use crate::processes::port_holder;

    const GROUP_AND_OTHER_BITS: u32 = 0o077;

    /// Returns the name and contents of each file in pki/ and conf/, sorted by name.
    fn snapshot_files(data: &Path) -> Vec<(String, Vec<u8>)> {
        let mut files = vec![];
        for subdir in ["pki", "conf"] {
            let entries = fs::read_dir(data.join(subdir)).unwrap().flatten();
            for entry in entries.filter(|entry| entry.path().is_file()) {
                let name = entry.file_name().to_string_lossy().into_owned();
                files.push((name, fs::read(entry.path()).unwrap()));
            }
        }
        files.sort();
        files
    }

    fn options() -> ClusterOptions {
        ClusterOptions {
            nodes: Some(3),
            base_port: Some(reserve_port_range()),
            ..ClusterOptions::default()
        }
    }

    /// Reserves 50 ports for the calling test and returns the first. Tests cannot share ports, because
    /// checking a port binds it briefly. The range is below the ports of test servers and outgoing
    /// connections.
    fn reserve_port_range() -> u16 {
        // An abstract socket that is named after the range serves as a lock. It is leaked, so that it holds
        // until the process exits.
        let try_reserve = |base: u16| {
            let name = SocketAddr::from_abstract_name(format!("hearth-test-ports-{base}")).unwrap();
            UnixListener::bind_addr(&name).map(std::mem::forget).is_ok()
        };
        let is_unused = |base: u16| (base..base + 50).all(|port| port_holder(port).is_none());
        (12_000..20_000)
            .step_by(50)
            .find(|base| try_reserve(*base) && is_unused(*base))
            .unwrap()
    }

    #[test]
    fn init_is_idempotent_and_completes_an_interrupted_run() {
        let dir = tempfile::tempdir().unwrap();
        let options = options();
        let (_, is_new) = run(dir.path(), &options).unwrap();
        assert!(is_new);
        let first = snapshot_files(dir.path());
        let (_, is_new) = run(dir.path(), &options).unwrap();
        assert!(!is_new);
        assert_eq!(snapshot_files(dir.path()), first);

        // Simulate an interrupted run: remove the completion marker and some other files.
        for lost in ["conf/cluster.toml", "conf/aegis.toml", "pki/plasmavmc.crt"] {
            fs::remove_file(dir.path().join(lost)).unwrap();
        }
        run(dir.path(), &options).unwrap();
        let names = |state: &[(String, Vec<u8>)]| state.iter().map(|(n, _)| n.clone()).collect::<Vec<_>>();
        let second = snapshot_files(dir.path());
        assert_eq!(names(&second), names(&first));
        // Only the lost certificate differs, because it was issued again with a new key.
        let changed: Vec<_> = first
            .iter()
            .zip(&second)
            .filter(|(before, after)| before != after)
            .map(|((name, _), _)| name)
            .collect();
        assert_eq!(changed, ["plasmavmc.crt", "plasmavmc.key"]);
    }

    #[test]
    fn keys_are_private_and_certificates_carry_their_identity() {
        let dir = tempfile::tempdir().unwrap();
        let (layout, _) = run(dir.path(), &options()).unwrap();
        for process in layout.processes() {
            let files = layout.tls(&process.name);
            let mode = fs::metadata(&files.key).unwrap().permissions().mode();
            assert_eq!(mode & GROUP_AND_OTHER_BITS, 0, "{}", files.key.display());
            assert_eq!(
                Identity::load(&files).unwrap().local_identity().path,
                process.identity
            );
        }
        assert_eq!(fs::read(layout.pki("seal.key")).unwrap().len(), 32);
    }

    #[test]
    fn conflicting_options_for_an_existing_cluster_are_refused() {
        let dir = tempfile::tempdir().unwrap();
        run(dir.path(), &options()).unwrap();
        let error = run(
            dir.path(),
            &ClusterOptions {
                nodes: Some(1),
                ..ClusterOptions::default()
            },
        )
        .unwrap_err();
        assert!(
            error.to_string().contains("was created with --nodes 3"),
            "{error}"
        );
        run(dir.path(), &ClusterOptions::default()).unwrap();
    }

    #[test]
    fn a_port_in_use_is_reported_and_nothing_is_created() {
        let dir = tempfile::tempdir().unwrap();
        let options = options();
        // Aegis, the identity service, listens at this offset from the base port.
        let aegis_offset = 10;
        let port = options.base_port.unwrap() + aegis_offset;
        let _listener = std::net::TcpListener::bind(("127.0.0.1", port)).unwrap();
        let error = run(&dir.path().join("data"), &options).unwrap_err().to_string();
        assert!(error.contains(&port.to_string()), "{error}");
        assert!(error.contains("aegis"), "{error}");
        assert!(error.contains("pid"), "{error}");
        assert!(!dir.path().join("data").exists());
    }

    #[test]
    fn a_new_nodes_keys_and_configuration_survive_a_power_cut() {
        // `begin` runs this test again under strace, and checks that everything is durable at `acknowledge`.
        // Only that traced run gets a scenario.
        let Some(scenario) = test_env::power_cut::begin() else {
            return;
        };
        run(&scenario.dir().join("data"), &options()).unwrap();
        scenario.acknowledge("create");
    }

    #[test]
    fn only_a_single_machine_outside_a_drill_marks_its_volumes_as_shared() {
        // pki/incarnation identifies the restore that a cluster came from, and shows if it was a drill.
        let is_marked = |address: Option<IpAddr>, incarnation: &str| {
            let dir = tempfile::tempdir().unwrap();
            let mut spec = NodeSpec::new(DEFAULT_NAME.parse().unwrap());
            spec.address = address;
            let layout = Layout::new(dir.path(), spec).unwrap();
            fs::create_dir(dir.path().join("pki")).unwrap();
            fs::write(layout.pki("incarnation"), incarnation).unwrap();
            create_directories(&layout).unwrap();
            layout.shared_dir().join(SHARED_MARKER_FILE).exists()
        };
        let never_restored = "";
        let single_machine = None;
        let multi_machine = Some(IpAddr::from([192, 0, 2, 1]));
        assert!(is_marked(single_machine, never_restored));
        assert!(!is_marked(single_machine, "drill-0000000000000001"));
        assert!(!is_marked(multi_machine, never_restored));
    }

    #[test]
    fn a_new_node_is_private_and_its_lost_key_is_not_created_again() {
        let dir = tempfile::tempdir().unwrap();
        let spec = NodeSpec::new(DEFAULT_NAME.parse().unwrap());
        let layout = Layout::new(&dir.path().join("data"), spec).unwrap();
        complete_setup(&layout).unwrap();
        for private in [layout.data.clone(), layout.data.join("pki")] {
            let mode = fs::metadata(private).unwrap().permissions().mode();
            assert_eq!(mode & GROUP_AND_OTHER_BITS, 0);
        }
        fs::remove_file(layout.pki("seal.key")).unwrap();
        assert!(complete_setup(&layout).is_err());
        assert!(!layout.pki("seal.key").exists());
    }
}
