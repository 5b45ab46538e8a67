//! The balloon, the watchdog and the panic device.

use super::builder::{Board, Launch};

pub(super) fn add(launch: &mut Launch<'_>) {
    let guest = launch.profile.guest.clone();
    let bus = launch.fixed_bus();
    if guest.balloon {
        // The balloon is never inflated. It exists for free-page reporting, by which the guest returns unused
        // memory to the host.
        let balloon = format!("virtio-balloon-pci,id=balloon0,bus={bus},addr=0x19,free-page-reporting=on");
        launch.add(&["-device", &balloon]);
    }
    if guest.watchdog {
        launch.add(&["-device", &format!("i6300esb,id=watchdog0,bus={bus},addr=0x1a")]);
    }
    if guest.pvpanic {
        let device = match launch.board {
            Board::Pc(_) => "pvpanic,id=pvpanic0",
            // This board's ACPI tables do not list the ISA device.
            Board::Microvm(_) => "pvpanic-pci,id=pvpanic0,bus=pcie.0,addr=0x1b",
        };
        launch.add(&["-device", device]);
    }
    // Pause the guest on a watchdog timeout or panic, so that the agent can read the cause and apply the
    // restart policy.
    launch.add(&["-action", "watchdog=pause,panic=pause"]);
}
