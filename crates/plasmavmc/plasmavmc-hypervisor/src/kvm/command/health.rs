//! The balloon, the watchdog and the panic device.

use super::Launch;

pub(super) fn add(launch: &mut Launch<'_>) {
    let guest = launch.profile.guest.clone();
    if guest.balloon {
        // The balloon is never inflated. With free-page reporting the guest returns what it does not use.
        let balloon = "virtio-balloon-pci,id=balloon0,bus=pcie.0,addr=0x19,free-page-reporting=on";
        launch.add(&["-device", balloon]);
    }
    if guest.watchdog {
        launch.add(&["-device", "i6300esb,id=watchdog0,bus=pcie.0,addr=0x1a"]);
    }
    if guest.pvpanic {
        launch.add(&["-device", "pvpanic,id=pvpanic0"]);
    }
    // The guest stays paused until the agent has seen why, and applies the restart policy.
    launch.add(&["-action", "watchdog=pause,panic=pause"]);
}
