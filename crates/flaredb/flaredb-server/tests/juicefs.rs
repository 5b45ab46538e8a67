//! Runs unmodified JuiceFS with its metadata in a tenant's database. Requires `juicefs` on PATH, and FUSE.

use std::fs::{self, File};
use std::os::unix::fs::MetadataExt;
use std::path::PathBuf;
use std::process::{Child, Command};

use crate::common::{Cluster, Options, until};
use crate::databases::{client_identity_of, create, create_request};

struct Mount {
    child: Child,
    path: PathBuf,
}

impl Drop for Mount {
    fn drop(&mut self) {
        let _ = Command::new("umount").arg("--lazy").arg(&self.path).status();
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}

fn juicefs(args: &[&str]) -> Command {
    let mut command = Command::new("juicefs");

    // `JFS_SUPERVISOR` stops JuiceFS from running the mount in a child process.
    command
        .args(["--no-agent", "--verbose"])
        .args(args)
        .env("JFS_SUPERVISOR", "1");
    command
}

/// Runs a JuiceFS command that must succeed, and returns its log.
fn run(args: &[&str]) -> String {
    let output = juicefs(args).output().unwrap();
    let log = String::from_utf8_lossy(&output.stderr).into_owned();
    assert!(output.status.success(), "{args:?}: {log}");
    log
}

fn write_files(mount: &Mount, directory: &str) {
    let directory = mount.path.join(directory);
    fs::create_dir(&directory).unwrap();
    for number in 0..30 {
        fs::write(directory.join("new"), format!("file {number}")).unwrap();
        fs::rename(directory.join("new"), directory.join(number.to_string())).unwrap();
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn file_system_survives_restarts_and_garbage_collection() {
    if test_env::requires_full("JuiceFS") {
        return;
    }
    let fuse = File::options().write(true).open("/dev/fuse");
    if juicefs(&["version"]).output().is_err() || fuse.is_err() {
        return test_env::unsupported(
            "JuiceFS needs `juicefs` on PATH, which Debian and conda-forge lack, and /dev/fuse",
        );
    }

    // Format a file system whose metadata is in a new database.
    let mut cluster = Cluster::start(&Options {
        region_max_keys: 300,
        ..Options::default()
    });
    drop(cluster.raw("tenant/a", "DEFAULT").await);
    let unlimited = 0;
    let database = create(&cluster.pd(), create_request("files", unlimited, unlimited)).await;
    let files = cluster.tls_files(&client_identity_of(&database));
    let [ca, cert, key] = [&files.ca, &files.cert, &files.key].map(|path| path.display());
    let url = format!(
        "tikv://{}/vol?ca={ca}&cert={cert}&key={key}",
        cluster.v1_txn_address
    );
    let dir = cluster.dir.path().to_owned();
    format_volume(&dir, &url);

    let mount = mount_volume(&dir, &url).await;

    // Write files with each store down in turn, and after a restart of the placement driver.
    write_files(&mount, "first");
    for index in 0..cluster.stores.len() {
        cluster.stores[index].kill();
        write_files(&mount, &format!("without-{index}"));
        cluster.stores[index].start();
    }
    cluster.pd.stop().await;
    cluster.pd.start();
    write_files(&mount, "last");
    fs::remove_dir_all(mount.path.join("without-0")).unwrap();

    // Garbage collection leaves the remaining files intact.
    let log = run(&["gc", "--delete", "--compact", &url]);
    assert!(
        log.contains("TiKV GC returns new safe point") && !log.contains("TiKV GC:"),
        "{log}"
    );
    run(&["fsck", &url]);
    for directory in ["first", "without-1", "without-2", "last"] {
        assert_eq!(fs::read_dir(mount.path.join(directory)).unwrap().count(), 30);
        assert_eq!(
            fs::read_to_string(mount.path.join(directory).join("17")).unwrap(),
            "file 17"
        );
    }
    let after = cluster.pd().databases().await.unwrap();
    assert!(
        after[0].regions > database.regions,
        "no region was split: {after:?}"
    );
    cluster.assert_alive();
}

fn format_volume(dir: &std::path::Path, url: &str) {
    let bucket = format!("{}/blocks/", dir.display());
    run(&[
        "format",
        "--storage",
        "file",
        "--bucket",
        &bucket,
        "--trash-days",
        "0",
        url,
        "vol",
    ]);
}

/// Mounts the file system under `dir`, and waits until it is usable.
async fn mount_volume(dir: &std::path::Path, url: &str) -> Mount {
    let path = dir.join("mnt");
    let metrics = format!("127.0.0.1:{}", test_env::reserve_port().unwrap());
    fs::create_dir(&path).unwrap();
    let log = File::create(dir.join("mount.log")).unwrap();
    let child = juicefs(&[
        "mount",
        "--no-usage-report",
        "--no-syslog",
        "--no-bgjob",
        "--cache-dir",
        "memory",
    ])
    .args(["--metrics", &metrics, url])
    .arg(&path)
    .stdout(log.try_clone().unwrap())
    .stderr(log)
    .spawn()
    .unwrap();
    let mut mount = Mount { child, path };
    until("the file system is mounted", async || {
        let exit_status = mount.child.try_wait().unwrap();
        assert!(
            exit_status.is_none(),
            "{}",
            fs::read_to_string(dir.join("mount.log")).unwrap()
        );
        fs::metadata(&mount.path).unwrap().dev() != fs::metadata(dir).unwrap().dev()
    })
    .await;
    mount
}
