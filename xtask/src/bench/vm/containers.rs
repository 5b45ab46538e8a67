//! Measures the time from `hearth run` to the command's first output.
//!
//! The peer is a plain QEMU command with the same devices, kernel, init and image. The two are measured alternately.
//! An emulated boot varies by more than Hearth adds, so the steps before and after it are also timed on their own.

use std::fs::{self, File};
use std::io::{BufRead, BufReader};
use std::path::{Path, PathBuf};
use std::process::Stdio;
use std::thread;
use std::time::{Duration, Instant, SystemTime};

use anyhow::{Context, Result, ensure};
use hearth_tests::Cmd;
use plasmavmc_init::InitConfig;
use plasmavmc_init::exchange::Exchange;
use tempfile::TempDir;

use super::cli::{CleanupGuard, Hearth, NAME};
use super::process::QemuProcess;
use crate::bench::measurement::percentile;

const COMMAND: &str = "/busybox echo ready";
const CONCURRENT_RUNS: usize = 50;
/// Writes `image.tar`, a Docker archive with BusyBox and `$0` MiB of random data.
const IMAGE_SCRIPT: &str = r#"
cp /bin/busybox .
head -c "$0"M /dev/urandom >data
tar -cf layer.tar --remove-files busybox data
digest=$(sha256sum layer.tar | cut -c1-64)
echo '{"os":"linux","architecture":"amd64","rootfs":{"diff_ids":["sha256:'$digest'"]}}' >config.json
echo '[{"Config":"config.json","Layers":["layer.tar"]}]' >manifest.json
tar -cf image.tar --remove-files manifest.json config.json layer.tar"#;
/// The options of Hearth's QEMU that the plain one takes over.
const COPIED_OPTIONS: &str = "-accel -cpu -smp -m -machine -kernel -append -initrd -object -device";

pub(super) fn run(hearth: Hearth<'_>, directory: &Path, rounds: usize) -> Result<()> {
    let directory = tempfile::tempdir_in(directory)?;
    let small = format!("{NAME}-small");
    let large = format!("{NAME}-large");
    let _small = import(hearth, directory.path(), &small, 3)?;
    report_host_steps(hearth, &small, rounds)?;
    let _large = import(hearth, directory.path(), &large, 1024)?;
    // The first run copies the image to the node.
    time_run(hearth, &large)?;
    let bare = BareMicrovm::like_hearths(hearth, &small, directory)?;

    let mut times_ms = [Vec::new(), Vec::new(), Vec::new(), Vec::new(), Vec::new()];
    for _ in 0..rounds {
        let bare_ms = bare.time_first_output()?;
        let small_ms = time_run(hearth, &small)?;
        let large_ms = time_run(hearth, &large)?;
        let round = [
            bare_ms,
            small_ms,
            large_ms,
            small_ms - bare_ms,
            large_ms - small_ms,
        ];
        for (times, time) in times_ms.iter_mut().zip(round) {
            times.push(time);
        }
    }
    println!("\nfirst output, in milliseconds    p25 / p50 / p75");
    let labels = [
        "bare QEMU",
        "image of 5 MiB",
        "image of 1 GiB",
        "5 MiB, over bare",
        "1 GiB, over 5 MiB",
    ];
    for (label, times) in labels.iter().zip(&times_ms) {
        print_quartiles(label, times);
    }
    run_concurrently(hearth, &small)
}

fn print_quartiles(label: &str, times_ms: &[f64]) {
    let [low, median, high] = [25, 50, 75].map(|rank| percentile(times_ms, rank));
    println!("{label:<28} {low:>7.0} / {median:.0} / {high:.0}");
}

fn report_host_steps(hearth: Hearth<'_>, image: &str, rounds: usize) -> Result<()> {
    // The first run copies the image to the node.
    time_run(hearth, image)?;
    let steps: Result<Vec<_>> = (0..rounds).map(|_| time_host_steps(hearth, image)).collect();
    let (before_ms, after_ms): (Vec<_>, Vec<_>) = steps?.into_iter().unzip();
    println!("\nHearth's steps, in milliseconds  p25 / p50 / p75");
    print_quartiles("request to QEMU's start", &before_ms);
    print_quartiles("guest's write to output", &after_ms);
    Ok(())
}

/// Returns the milliseconds from the request to the start of QEMU, and from the guest's write to its output.
fn time_host_steps(hearth: Hearth<'_>, image: &str) -> Result<(f64, f64)> {
    /// The position of `starttime` in `/proc/PID/stat`, after the program's name. It counts hundredths of a second.
    const START_TIME_FIELD: usize = 19;
    let run = hearth.command(&format!("run {image} --name {NAME} -- /busybox sh -c"));
    let mut command = run.arg("echo ready; /busybox sleep 1").into_command();
    let uptime = fs::read_to_string("/proc/uptime")?;
    let requested_at_s: f64 = uptime.split(' ').next().unwrap_or_default().parse()?;
    let mut child = command.stdout(Stdio::piped()).spawn()?;
    BufReader::new(child.stdout.as_mut().context("no output")?).read_line(&mut String::new())?;
    let received_at = SystemTime::now();

    let qemu = QemuProcess::find()?;
    let written_at = fs::metadata(qemu.machine_dir.join("exchange.raw"))?.modified()?;
    let stat = fs::read_to_string(qemu.proc_dir.join("stat"))?;
    let (_, fields) = stat.rsplit_once(") ").context("no process status")?;
    let start_ticks: f64 = fields
        .split(' ')
        .nth(START_TIME_FIELD)
        .unwrap_or_default()
        .parse()?;
    ensure!(child.wait()?.success(), "`hearth run` has failed");
    let relay = received_at.duration_since(written_at)?;
    Ok((
        start_ticks * 10.0 - requested_at_s * 1000.0,
        relay.as_secs_f64() * 1000.0,
    ))
}

fn import<'a>(hearth: Hearth<'a>, directory: &Path, name: &str, mib: u32) -> Result<CleanupGuard<'a>> {
    let script = Cmd::new("sh").arg("-ec").arg(IMAGE_SCRIPT).arg(mib.to_string());
    script.dir(directory).timeout_s(600).ok()?;
    let import = hearth.command(&format!("image import --name {name}"));
    import.arg(directory.join("image.tar")).ok()?;
    Ok(CleanupGuard {
        hearth,
        args: format!("image delete {name}"),
    })
}

fn time_run(hearth: Hearth<'_>, image: &str) -> Result<f64> {
    let mut command = hearth
        .command(&format!("run {image} -- {COMMAND}"))
        .into_command();
    let started_at = Instant::now();
    let mut child = command.stdout(Stdio::piped()).spawn()?;
    let mut line = String::new();
    BufReader::new(child.stdout.as_mut().context("no output")?).read_line(&mut line)?;
    let elapsed = started_at.elapsed();
    ensure!(
        child.wait()?.success() && line == "ready\n",
        "`hearth run` has failed"
    );
    Ok(elapsed.as_secs_f64() * 1000.0)
}

fn run_concurrently(hearth: Hearth<'_>, image: &str) -> Result<()> {
    let started_at = Instant::now();
    let failures = thread::scope(|scope| {
        let runs = Vec::from_iter((0..CONCURRENT_RUNS).map(|_| scope.spawn(|| time_run(hearth, image))));
        let results = runs.into_iter().map(thread::ScopedJoinHandle::join);
        results.filter(|result| !matches!(result, Ok(Ok(_)))).count()
    });
    let seconds = started_at.elapsed().as_secs_f64();
    println!("{CONCURRENT_RUNS} at once: {failures} failed, in {seconds:.0} s");
    ensure!(
        failures == 0,
        "if the node lacks CPUs, raise `plasmavmc.vcpu_percent`"
    );
    Ok(())
}

struct BareMicrovm {
    directory: TempDir,
    arguments: Vec<String>,
    image: PathBuf,
    config: InitConfig,
}

impl BareMicrovm {
    /// Starts a container, and copies the settings of its process.
    fn like_hearths(hearth: Hearth<'_>, image: &str, directory: TempDir) -> Result<Self> {
        hearth
            .command(&format!(
                "run {image} --detach --name {NAME} -- /busybox sleep 600"
            ))
            .ok()?;
        let _vm = CleanupGuard {
            hearth,
            args: format!("vm delete {NAME} --purge --wait"),
        };
        let QemuProcess {
            arguments,
            machine_dir,
            ..
        } = QemuProcess::find()?;
        let intent: serde_json::Value = serde_json::from_slice(&fs::read(machine_dir.join("intent.json"))?)?;
        let image = intent["spec"]["microvm"]["container"]["image"].as_str();

        let mut config = Exchange::open(&machine_dir.join("exchange.raw"))?.config()?;
        config.command = COMMAND.split(' ').map(str::to_owned).collect();
        let copied = arguments
            .windows(2)
            .filter(|pair| COPIED_OPTIONS.split(' ').any(|option| option == pair[0]));
        Ok(Self {
            directory,
            arguments: copied.flatten().cloned().collect(),
            image: image.context("no image")?.into(),
            config,
        })
    }

    fn time_first_output(&self) -> Result<f64> {
        let exchange_path = self.directory.path().join("exchange");
        let _ = fs::remove_file(&exchange_path);
        Exchange::prepare(&exchange_path, &self.config)?;
        let exchange = Exchange::open(&exchange_path)?;
        File::create(self.directory.path().join("root"))?.set_len(1 << 30)?;
        let qemu = Cmd::new("qemu-system-x86_64")
            .words("-nodefaults -display none -serial null -chardev null,id=qga -netdev hubport,id=net0,hubid=0")
            .words("-blockdev file,node-name=root,filename=root,discard=unmap -blockdev file,node-name=exchange,filename=exchange")
            .arg("-blockdev")
            .arg(format!("file,node-name=image,read-only=on,filename={}", self.image.display()));
        let mut command = qemu.dir(self.directory.path()).into_command();

        let started_at = Instant::now();
        let mut child = command.args(&self.arguments).stderr(Stdio::null()).spawn()?;
        let has_output = || exchange.read(0, 1).is_ok_and(|output| output.end_offset > 0);
        while !has_output() && child.try_wait()?.is_none() {
            thread::sleep(Duration::from_millis(2));
        }
        let elapsed = started_at.elapsed();
        child.kill()?;
        child.wait()?;
        ensure!(has_output(), "the plain QEMU has ended without output");
        Ok(elapsed.as_secs_f64() * 1000.0)
    }
}
