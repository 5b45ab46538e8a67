//! Opens tap devices. The hypervisor gets them as file descriptors, so it needs no access to `/dev/net/tun`.

use std::fs::File;
use std::io;
use std::os::fd::AsRawFd;

use nix::libc::{EINVAL, IFF_MULTI_QUEUE, IFF_NO_PI, IFF_TAP, IFF_VNET_HDR, c_int, c_short};

use ioctl::{InterfaceRequest, tun_set_iff, tun_set_owner, tun_set_persist};

/// The size of a network device name, including its terminating NUL (`IFNAMSIZ`).
const NAME_BYTES: usize = 16;

#[allow(unreachable_pub, reason = "the macros generate public functions")]
mod ioctl {
    use nix::libc::{c_int, c_short};

    /// The kernel's `struct ifreq`, as far as TUNSETIFF reads it.
    #[repr(C)]
    pub struct InterfaceRequest {
        pub(super) name: [u8; super::NAME_BYTES],
        pub(super) flags: c_short,
        pub(super) padding: [u8; 22],
    }

    nix::ioctl_readwrite_bad!(
        tun_set_iff,
        nix::request_code_write!(b'T', 202, size_of::<c_int>()),
        InterfaceRequest
    );
    nix::ioctl_write_int_bad!(
        tun_set_owner,
        nix::request_code_write!(b'T', 204, size_of::<c_int>())
    );
    nix::ioctl_write_int_bad!(
        tun_set_persist,
        nix::request_code_write!(b'T', 203, size_of::<c_int>())
    );
}

/// Opens one queue of a tap device, and creates the device if it is missing.
fn open_queue(name: &str, flags: c_int) -> io::Result<File> {
    if name.len() >= NAME_BYTES {
        return Err(io::Error::new(
            io::ErrorKind::InvalidInput,
            "the name is too long",
        ));
    }
    let mut request = InterfaceRequest {
        name: [0; NAME_BYTES],
        flags: c_short::try_from(IFF_TAP | IFF_NO_PI | flags).map_err(io::Error::other)?,
        padding: [0; 22],
    };
    request.name[..name.len()].copy_from_slice(name.as_bytes());
    let device = File::options().read(true).write(true).open("/dev/net/tun")?;
    // SAFETY: the descriptor is open and `request` is a whole `ifreq` of 40 bytes that outlives the call.
    unsafe { tun_set_iff(device.as_raw_fd(), &raw mut request) }?;
    Ok(device)
}

/// Opens the guest's side of a single-queue tap device, for plain Ethernet frames.
pub fn open(name: &str) -> io::Result<File> {
    open_queue(name, 0)
}

/// Creates a tap device that outlives this process. An existing device is left unchanged, because a guest may
/// be using it.
pub fn create(name: &str, multiqueue: bool) -> io::Result<()> {
    if nix::net::if_::if_nametoindex(name).is_ok() {
        return Ok(());
    }
    let device = open_queue(name, if multiqueue { IFF_MULTI_QUEUE } else { 0 })?;
    // SAFETY: the descriptor is open and attached to the device; the argument is a plain number.
    unsafe { tun_set_persist(device.as_raw_fd(), 1) }?;
    Ok(())
}

/// Lets an unprivileged process of user `uid` open a single-queue tap device by its name.
pub(crate) fn set_owner(name: &str, uid: u32) -> io::Result<()> {
    let device = open_queue(name, 0)?;
    // SAFETY: the descriptor is open and attached to the device; the argument is a plain number.
    unsafe { tun_set_owner(device.as_raw_fd(), uid.cast_signed()) }?;
    Ok(())
}

/// Opens `queues` queues with virtio-net headers, or a single one if the device was not created for multiqueue.
pub(crate) fn open_queues(name: &str, queues: u32) -> io::Result<Vec<File>> {
    let open_one = |_| open_queue(name, IFF_VNET_HDR | IFF_MULTI_QUEUE);
    let opened: io::Result<Vec<File>> = (0..queues.max(1)).map(open_one).collect();
    match opened {
        // The kernel answers EINVAL if the multiqueue flag differs from the one that the device has.
        Err(error) if error.raw_os_error() == Some(EINVAL) => Ok(vec![open_queue(name, IFF_VNET_HDR)?]),
        result => result,
    }
}
