//! Runs a container image from a real registry in microVMs.
//!
//! Covers: plasmavmc-init, plasmavmc-agent::container, plasmavmc-hypervisor::microvm, plasmavmc-image::container,
//! plasmavmc-vms::vm, hearth::vm::run, hearth::image

use std::fs;
use std::io::{BufRead, BufReader, Read};
use std::process::Stdio;

use anyhow::{Context, Result, ensure};
use hearth_tests::machines::{Machine, Machines};
use hearth_tests::{Cmd, Requirement, root, send_signal, tiny_image_with_kernels, wait};
use nix::sys::signal::Signal;

pub(super) const NEEDS: &[Requirement] = &[
    Requirement::Program("umoci", "umoci"),
    Requirement::Program("skopeo", "skopeo"),
    Requirement::Program("docker-registry", "docker-registry"),
    Requirement::Program("sqfstar", "squashfs-tools"),
];
const REFERENCE: &str = "oci://127.0.0.1:5000/team/app:1";
/// Enough for a guest under emulated KVM.
const TIMEOUT_S: u64 = 600;

#[test]
fn container_images_run_in_microvms() -> Result<()> {
    let images = tiny_image_with_kernels()?;
    Machines::scenario(1, NEEDS, |machines| {
        machines.share_kvm_verdict()?;
        let machine = machines.get(1)?;
        machine
            .hearth("up --no-first-vm")
            .env("HEARTH_TINY_IMAGE", &images)
            .ok()?;
        let scenario = Scenario::new(machines, "microvm")?;
        scenario.check_archives().context("archives")?;
        scenario.check_refusals().context("refusals")?;
        scenario.check_guests()?;
        scenario.check_mounts_follow_their_volumes().context("mounts")?;
        scenario.check_much_output().context("much output")?;
        scenario
            .check_commands_that_cannot_start()
            .context("bad commands")?;
        scenario.check_time_to_live().context("time to live")
    })
}

/// A cluster on the first machine, with a registry from which it has the image `app-1`.
pub(super) struct Scenario<'a> {
    machines: &'a Machines,
    machine: &'a Machine,
    hypervisor: &'a str,
}

impl<'a> Scenario<'a> {
    pub(super) fn new(machines: &'a Machines, hypervisor: &'a str) -> Result<Self> {
        let machine = machines.get(1)?;
        let script = root().join("tests/functional/containers/registry.sh");
        let start = machine.run("env").arg("-C").arg(machines.path()).arg(script);
        start.timeout_s(120).ok()?;

        let import = |args: &str| machine.hearth(&format!("image import {args}"));
        import(REFERENCE).expect_failure()?.expect_text(&["--username"])?;
        let with_password = |reference| import(&format!("{reference} --username ci")).stdin("secret\n");
        let unknown_tag = format!("{REFERENCE}0");
        with_password(unknown_tag.as_str())
            .expect_failure()?
            .expect_text(&["the tag"])?;
        with_password(REFERENCE)
            .ok()?
            .expect_text(&["app-1", "container", "team/app:1"])?;
        Ok(Self {
            machines,
            machine,
            hypervisor,
        })
    }

    /// The checks that depend on the hypervisor.
    pub(super) fn check_guests(&self) -> Result<()> {
        self.check_command().context("a command")?;
        self.check_service().context("a service")?;
        self.check_signal().context("a signal")?;
        self.check_tiny_guest().context("the tiny guest")
    }

    fn hearth(&self, args: &str) -> Cmd {
        self.machine.hearth(args).timeout_s(TIMEOUT_S)
    }

    fn run(&self, args: &str) -> Cmd {
        self.hearth(&format!("run --hypervisor {} {args}", self.hypervisor))
    }

    fn shell(&self, options: &str, script: &str) -> Cmd {
        self.run(&format!("{REFERENCE} {options} -- sh -c")).arg(script)
    }

    fn check_no_vm_is_left(&self) -> Result<()> {
        for list in ["vm list", "trash list"] {
            let items = self.hearth(&format!("-o json {list}")).ok()?.json()?;
            ensure!(items == serde_json::json!([]), "{list}: {items}");
        }
        Ok(())
    }

    /// The same image gives the same file system, in whichever form it comes.
    fn check_archives(&self) -> Result<()> {
        let digest = |args: &str| -> Result<_> {
            Ok(self.hearth(&format!("-o json image {args}")).ok()?.json()?["sha256"].take())
        };
        let expected = digest("show app-1")?;
        let path = self.machines.path().display();
        Cmd::new("tar")
            .words(&format!("-C {path}/oci -czf {path}/oci.tar.gz ."))
            .ok()?;
        for archive in ["oci.tar.gz", "docker.tar"] {
            ensure!(
                digest(&format!("import {path}/{archive}"))? == expected,
                "{archive} differs"
            );
        }

        // The credentials of `docker login` are used, and a layer that the registry has damaged is refused.
        let docker_config = self.machines.path().join("config.json");
        fs::write(
            docker_config,
            r#"{"auths": {"127.0.0.1:5000": {"auth": "Y2k6c2VjcmV0"}}}"#,
        )?;
        let damage = format!(
            "printf xxxx | dd of=$(find {path}/registry -name data -size +100k) bs=1 seek=999 conv=notrunc"
        );
        self.machine.shell(&damage).ok()?;
        let import = self.hearth(&format!("image import {REFERENCE} --name damaged"));
        import
            .env("DOCKER_CONFIG", self.machines.path())
            .expect_failure()?
            .expect_text(&["digest"])?;
        self.hearth("image show damaged").expect_failure().map(drop)
    }

    fn check_refusals(&self) -> Result<()> {
        for (args, expected) in [
            ("run tiny", "not a container image"),
            ("run app-1 --kernel tiny", "not a kernel image"),
            ("run app-1 --hypervisor kvm", "`microvm` or `firecracker`"),
            ("run app-1 --memory 64MiB", "128 MiB"),
            ("run app-1 -v missing:/data", "missing"),
            ("vm create a --image microvm-kernel", "kernel"),
            ("volume create a --image app-1", "container"),
        ] {
            self.hearth(args).expect_failure()?.expect_text(&[expected])?;
        }
        self.check_no_vm_is_left()
    }

    fn check_command(&self) -> Result<()> {
        let script = "id; pwd; echo $GREETING $EXTRA $HOME; touch new; ls; cat www/*; echo oops >&2; exit 7";
        let output = self.shell("-e EXTRA=a=b", script).run()?;
        let expected =
            "uid=1000(app) gid=1001(app) groups=50(staff),1001(app)\n/srv\nhi a=b /srv\nnew\nwww\nhello\n";
        ensure!(
            output.stdout == expected && output.stderr == "oops\n",
            "{output:?}"
        );
        ensure!(output.code == Some(7), "{output:?}");
        self.check_no_vm_is_left()
    }

    /// Runs the image's own command, a web server, with a volume.
    fn check_service(&self) -> Result<()> {
        self.hearth("volume create data --size 64MiB --wait").ok()?;
        self.run("app-1 --detach --name web -v data:/data").ok()?;
        wait::until_ok("the server runs", TIMEOUT_S, || {
            self.hearth("vm logs web")
                .ok()?
                .expect_text(&["serving"])
                .map(drop)
        })?;
        let page = self
            .shell("", "wget -qO- http://web.default.hearth.internal:8080/")
            .ok()?;
        ensure!(page.stdout == "hello\n", "{page:?}");

        self.hearth("vm cp - web:/data/file").stdin("copied\n").ok()?;
        let exec = self.hearth("vm exec web -- sh -c");
        let output = exec
            .arg("cat /data/file; echo $USER$GREETING >/data/own; exit 3")
            .run()?;
        ensure!(
            output.code == Some(3) && output.stdout == "copied\n",
            "{output:?}"
        );
        self.hearth("vm cp web:/data/own -").ok()?.expect_text(&["hi"])?;
        self.hearth("image delete app-1")
            .expect_failure()?
            .expect_text(&["web"])?;

        // A shutdown reaches the command as SIGTERM.
        self.hearth("vm stop web --wait").ok()?;
        self.hearth("vm logs web").ok()?.expect_text(&["stopping"])?;
        // A deletion kills the guest, but not before its last writes have reached the volume.
        self.hearth(&format!("vm start web --wait-for guest --timeout {TIMEOUT_S}"))
            .ok()?;
        self.hearth("vm exec web -- sh -c")
            .arg("echo late >>/data/file")
            .ok()?;
        self.hearth("vm delete web --purge --wait").ok()?;
        let output = self
            .shell("-v data:/data:ro", "cat /data/file; touch /data/new; kill -9 $$")
            .run()?;
        ensure!(
            output.stdout == "copied\nlate\n" && output.stderr.contains("Read-only"),
            "{output:?}"
        );
        ensure!(output.code == Some(137), "{output:?}");
        self.check_no_vm_is_left()
    }

    fn check_signal(&self) -> Result<()> {
        let script = "trap 'echo interrupted; exit 9' INT; echo ready; sleep 600 & wait";
        let mut child = self
            .shell("", script)
            .into_command()
            .stdout(Stdio::piped())
            .spawn()?;
        let mut stdout = BufReader::new(child.stdout.take().context("no output")?);
        let mut text = String::new();
        stdout.read_line(&mut text)?;
        send_signal(child.id(), Signal::SIGINT);
        stdout.read_to_string(&mut text)?;
        let status = child.wait()?;
        ensure!(
            text == "ready\ninterrupted\n" && status.code() == Some(9),
            "{status}: {text}"
        );
        self.check_no_vm_is_left()
    }

    /// A disk image boots with the kernel image that it names. A panic and a power-off give different states.
    fn check_tiny_guest(&self) -> Result<()> {
        let hypervisor = self.hypervisor;
        self.hearth(&format!(
            "vm create tiny --image tiny --hypervisor {hypervisor} --restart never"
        ))
        .ok()?;
        for (ending, has_crashed) in [("echo c >/proc/sysrq-trigger", true), ("poweroff -f", false)] {
            self.hearth(&format!("vm start tiny --wait-for guest --timeout {TIMEOUT_S}"))
                .ok()?;
            self.hearth("vm exec tiny -- sh -c")
                .arg(format!("(sleep 2; {ending}) >/dev/null 2>&1 &"))
                .ok()?;
            let vm = wait::until("the guest has ended", TIMEOUT_S, || {
                let vm = self.hearth("-o json vm show tiny").ok()?.json()?;
                Ok((vm["state"] == "stopped").then_some(vm))
            })?;
            ensure!(
                (vm["crashed"] == true) == has_crashed && vm["kernel"] == "tiny-kernel",
                "{vm}"
            );
        }
        self.hearth("vm delete tiny --purge --wait").ok().map(drop)
    }

    fn check_mounts_follow_their_volumes(&self) -> Result<()> {
        let check_mounts = |vm: &str, expected: &str| {
            self.hearth(&format!("vm show {vm}"))
                .ok()?
                .expect_text(&[expected])
                .map(drop)
        };
        let backups = self.machines.path().join("backups");
        fs::create_dir(&backups)?;
        let script = r#"
            for name in a b; do hearth volume create $name --size 64MiB --node node01 --wait; done
            b_id=$(hearth -o json volume show b | jq -r .id)
            hearth run app-1 --detach --name db -v a:/a -v "$b_id":/b -- sh -c 'echo "b has: $(ls /b)."; touch /b/file; sleep 600'
            hearth vm stop db --wait
            hearth volume detach a --wait"#;
        self.machine.shell(script).ok()?;
        check_mounts("db", "-:/a, b:/b")?;
        // The volumes now have the other order.
        self.hearth("volume attach a db --wait").ok()?;
        check_mounts("db", "a:/a, b:/b")?;
        self.hearth("vm start db --wait-for guest").ok()?;
        self.hearth("vm logs db")
            .ok()?
            .expect_text(&["b has: .", "b has: file."])?;

        let script = r#"
            echo 'a passphrase for tests' >"$BACKUPS.key"
            hearth backup target create nas --directory "$BACKUPS" --passphrase-file "$BACKUPS.key"
            backup=$(hearth -o json backup create db --exclude-volume a --wait | jq -r .id)
            hearth vm delete db --purge --wait
            hearth backup restore "$backup" --name copy --wait"#;
        self.machine.shell(script).env("BACKUPS", backups).ok()?;
        check_mounts("copy", "-:/a, copy-b:/b")?;
        self.hearth("vm start copy --wait")
            .expect_failure()?
            .expect_text(&["the volume for `/a` is missing"])?;
        self.hearth("vm delete copy --purge --wait").ok().map(drop)
    }

    /// The output is several times larger than its buffer. A reader that goes away ends the command.
    fn check_much_output(&self) -> Result<()> {
        let script = "set +o pipefail; hearth run app-1 -- yes 0123456789 | head -c 11000000 | uniq -c; echo ${PIPESTATUS[0]}";
        let output = self.machine.shell(script).ok()?;
        ensure!(output.stdout == "1000000 0123456789\n141\n", "{output:?}");
        self.check_no_vm_is_left()
    }

    fn check_commands_that_cannot_start(&self) -> Result<()> {
        for (args, code, cause) in [("-- missing", 127, "missing"), ("-u nobody", 125, "nobody")] {
            let output = self.run(&format!("app-1 {args}")).run()?;
            ensure!(
                output.code == Some(code) && output.stderr.contains(cause),
                "{output:?}"
            );
        }
        Ok(())
    }

    fn check_time_to_live(&self) -> Result<()> {
        self.hearth("vm create brief --image app-1 --no-start --ttl 1s")
            .ok()?;
        wait::until_ok("the VM is in the trash", 120, || {
            self.hearth("trash list").ok()?.expect_text(&["brief"]).map(drop)
        })
    }
}
