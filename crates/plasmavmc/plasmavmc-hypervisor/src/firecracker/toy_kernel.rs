//! A kernel of a few instructions, with which a node tries Firecracker. It prints [`BOOT_MARKER`] on the first serial port,
//! then prints [`TICK_MARKER`] in a loop, and resets the machine when the keyboard controller has input
//! (Ctrl+Alt+Del).

/// Printed once.
pub const BOOT_MARKER: &str = "toy kernel is up";
pub const TICK_MARKER: &str = "toy tick";
/// Firecracker does not load a kernel below 1 MiB.
const LOAD_ADDRESS: u64 = 0x10_0000;
/// Number of keyboard controller polls between two ticks. Each poll causes a VM exit, which takes about 2 µs,
/// or up to 100 µs under nested virtualization.
const POLLS_PER_TICK: u32 = 2000;
/// Space reserved for the machine code. The strings follow it.
const CODE_BYTES: usize = 0x200;
/// Size of the ELF header and one program header.
const ELF_HEADERS_BYTES: usize = 64 + 56;

/// Emits code that writes `length` bytes at the address `text_address` to the first serial port.
fn emit_serial_write(code: &mut Vec<u8>, text_address: u64, length: usize) {
    code.extend([0x48, 0xbe]); // mov rsi, text_address
    code.extend(text_address.to_le_bytes());
    code.push(0xb9); // mov ecx, length
    code.extend((length as u32).to_le_bytes());
    code.extend([0x66, 0xba, 0xf8, 0x03]); // mov dx, 0x3f8 (COM1)
    code.push(0xac); // next_byte: lodsb
    code.push(0xee); // out dx, al
    code.extend([0xe2, 0xfc]); // loop next_byte
}

/// Returns the kernel as an ELF executable: the code, followed by the two strings.
#[must_use]
pub fn kernel() -> Vec<u8> {
    let boot_line = format!("{BOOT_MARKER}\r\n");
    let tick_line = format!("{TICK_MARKER}\r\n");
    let boot_line_address = LOAD_ADDRESS + CODE_BYTES as u64;
    let tick_line_address = boot_line_address + boot_line.len() as u64;
    let mut code = Vec::new();
    emit_serial_write(&mut code, boot_line_address, boot_line.len());

    // The main loop first polls the keyboard controller. On input, it jumps to the reset code.
    let loop_start = code.len();
    code.push(0xb9); // mov ecx, POLLS_PER_TICK
    code.extend(POLLS_PER_TICK.to_le_bytes());
    code.extend([0xe4, 0x64]); // poll: in al, 0x64 (status register)
    code.extend([0xa8, 0x01]); // test al, 1 (a byte is waiting)
    code.extend([0x75, 0x00]); // jnz reset (the displacement is patched below)
    let reset_jump_end = code.len();
    code.extend([0xff, 0xc9]); // dec ecx
    code.extend([0x75, 0xf6]); // jnz poll

    // The loop then prints a tick and repeats. The displacement counts from the end of the 5-byte jump.
    emit_serial_write(&mut code, tick_line_address, tick_line.len());
    let loop_displacement = loop_start as i64 - (code.len() as i64 + 5);
    code.push(0xe9); // jmp loop_start
    code.extend((loop_displacement as i32).to_le_bytes());

    // The reset code starts here, so the last byte of `jnz reset` can now be filled in.
    code[reset_jump_end - 1] = (code.len() - reset_jump_end) as u8;
    code.extend([0xb0, 0xfe]); // reset: mov al, 0xfe (the controller's reset command)
    code.extend([0xe6, 0x64]); // out 0x64, al
    code.push(0xf4); // halt: hlt
    code.extend([0xeb, 0xfd]); // jmp halt

    assert!(code.len() <= CODE_BYTES);
    code.resize(CODE_BYTES, 0);
    code.extend(boot_line.bytes().chain(tick_line.bytes()));
    build_elf(&code)
}

/// Wraps `code` in an ELF64 executable with a single loadable segment.
fn build_elf(code: &[u8]) -> Vec<u8> {
    let segment_offset = ELF_HEADERS_BYTES as u64;
    let segment_bytes = code.len() as u64;

    // The ELF header starts with the magic number, then: 64-bit, little-endian, version 1.
    let mut file = vec![0x7f, b'E', b'L', b'F', 2, 1, 1, 0, 0, 0, 0, 0, 0, 0, 0, 0];
    file.extend(2u16.to_le_bytes()); // e_type: executable
    file.extend(62u16.to_le_bytes()); // e_machine: x86-64
    file.extend(1u32.to_le_bytes()); // e_version
    file.extend(LOAD_ADDRESS.to_le_bytes()); // e_entry
    file.extend(64u64.to_le_bytes()); // e_phoff: the program header follows this header
    file.extend(0u64.to_le_bytes()); // e_shoff: no sections
    file.extend(0u32.to_le_bytes()); // e_flags
    file.extend(64u16.to_le_bytes()); // e_ehsize
    file.extend(56u16.to_le_bytes()); // e_phentsize
    file.extend(1u16.to_le_bytes()); // e_phnum
    file.extend([0u8; 6]); // e_shentsize, e_shnum and e_shstrndx: no sections

    // The program header.
    file.extend(1u32.to_le_bytes()); // p_type: loadable
    file.extend(7u32.to_le_bytes()); // p_flags: readable, writable, executable
    file.extend(segment_offset.to_le_bytes()); // p_offset
    file.extend(LOAD_ADDRESS.to_le_bytes()); // p_vaddr
    file.extend(LOAD_ADDRESS.to_le_bytes()); // p_paddr
    file.extend(segment_bytes.to_le_bytes()); // p_filesz
    file.extend(segment_bytes.to_le_bytes()); // p_memsz
    file.extend(8u64.to_le_bytes()); // p_align
    assert_eq!(file.len(), ELF_HEADERS_BYTES);

    file.extend(code);
    file
}
