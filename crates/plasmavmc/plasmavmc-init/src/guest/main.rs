//! The first process of a container's VM. It mounts the image, runs the command, and powers off when that ends.

mod agent;
#[expect(unsafe_code, reason = "ioctls of file systems")]
mod disks;
mod files;
#[expect(unsafe_code, reason = "ioctls of network interfaces")]
mod network;
mod processes;
mod root;
mod transport;

use std::fs::File;
use std::io::{self, Read};
use std::path::Path;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::thread::{self, JoinHandle};

use nix::sys::reboot::{RebootMode, reboot, set_cad_enabled};
use nix::sys::signal::{SigSet, Signal};
use plasmavmc_init::exchange::{Exchange, Exit, MAX_RECORD_BYTES, Stream, Writer};
use plasmavmc_init::{EXCHANGE_DISK, InitConfig};

use processes::Processes;

// The exit codes for a command that never ran are those of `docker run`.
const SETUP_FAILED: u8 = 125;
const NOT_EXECUTABLE: u8 = 126;
const NOT_FOUND: u8 = 127;

type SharedWriter = Arc<Mutex<Writer>>;

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

/// Returns a function that prefixes an error with the failed action.
fn cannot<E: Into<io::Error>>(action: impl std::fmt::Display) -> impl FnOnce(E) -> io::Error {
    move |error| {
        let error = error.into();
        io::Error::new(error.kind(), format!("cannot {action}: {error}"))
    }
}

/// An error that is returned from here goes to the serial console, and makes the kernel panic.
fn main() -> io::Result<()> {
    if std::process::id() != 1 {
        return Err(io::Error::other("this program is the init of a VM"));
    }
    // Firecracker's power button is Ctrl+Alt+Del, which the kernel now turns into `SIGINT`.
    SigSet::from(Signal::SIGINT).thread_block()?;
    set_cad_enabled(false)?;
    let late_modules = root::start_kernel()?;
    let exchange = Exchange::open(Path::new(EXCHANGE_DISK));
    let exchange = exchange.map_err(cannot("find the disks; the kernel image lacks virtio drivers"))?;
    let config = exchange.config()?;
    let writer = Arc::new(Mutex::new(Writer::new(exchange, config.waits_for_reader)?));

    let exit = run(&config, late_modules, &writer).unwrap_or_else(|error| {
        report(&writer, &error);
        Exit::Code(SETUP_FAILED)
    });
    // The exit status is written last, because the host may end the VM as soon as it appears.
    root::unmount(&config.mounts);
    lock(&writer).finish(exit)?;
    reboot(RebootMode::RB_POWER_OFF)?;
    Ok(())
}

fn report(writer: &SharedWriter, error: &io::Error) {
    let line = format!("hearth-init: {error}\n");
    let _ = lock(writer).append(Stream::Stderr, line.as_bytes());
}

fn run(config: &InitConfig, late_modules: Vec<File>, writer: &SharedWriter) -> io::Result<Exit> {
    let account = root::enter(config)?;
    // These files are written to the VM's disk. If that is full, the command must still be able to clean up.
    if let Err(error) = network::write_files(config) {
        report(writer, &error);
    }
    network::configure(config)?;
    let stop_signal = match config.stop_signal.as_str() {
        "" => Signal::SIGTERM as i32,
        name => processes::parse_signal(name)?,
    };

    let processes = Arc::new(Processes::new(config, account));
    let child = match processes.spawn_main(&config.command) {
        Ok(child) => child,
        Err(error) => {
            report(writer, &error);
            let is_missing = error.kind() == io::ErrorKind::NotFound;
            return Ok(Exit::Code(if is_missing { NOT_FOUND } else { NOT_EXECUTABLE }));
        }
    };
    let copies = [
        copy_output(child.stdout, Stream::Stdout, writer.clone()),
        copy_output(child.stderr, Stream::Stderr, writer.clone()),
    ];
    serve_host(&processes, late_modules, stop_signal);

    let exit = processes.reap_until_main_exits()?;
    // The pipes end when the last process that has them open is gone.
    processes.kill_all();
    for copy in copies {
        let _ = copy.join();
    }
    Ok(exit)
}

/// Starts the threads that serve the power button and the guest agent's channel.
fn serve_host(processes: &Arc<Processes>, late_modules: Vec<File>, stop_signal: i32) {
    let for_keys = processes.clone();
    thread::spawn(move || {
        while SigSet::from(Signal::SIGINT).wait().is_ok() {
            let _ = for_keys.signal_main(stop_signal);
        }
    });
    let processes = processes.clone();
    thread::spawn(move || {
        let result = root::load_modules(late_modules).and_then(|()| {
            let for_button = processes.clone();
            transport::watch_power_button(move || drop(for_button.signal_main(stop_signal)));
            transport::serve(agent::Agent::new(processes))
        });
        if let Err(error) = result {
            eprintln!("hearth-init: the guest agent has failed: {error}");
        }
    });
}

fn copy_output(mut pipe: io::PipeReader, stream: Stream, writer: SharedWriter) -> JoinHandle<()> {
    thread::spawn(move || {
        let mut buffer = vec![0; MAX_RECORD_BYTES];
        while let Ok(length @ 1..) = pipe.read(&mut buffer) {
            // Keep reading after an error, so that the command does not block.
            if let Err(error) = lock(&writer).append(stream, &buffer[..length]) {
                eprintln!("hearth-init: output is lost: {error}");
            }
        }
    })
}
