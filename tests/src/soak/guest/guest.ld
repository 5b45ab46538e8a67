OUTPUT_FORMAT(binary)
SECTIONS {
    .bss 0x1000 (NOLOAD) : { *(.bss*) }
    .text 0x7c00 : { *(.boot) *(.text*) *(.rodata*) *(.data*) }
    /DISCARD/ : { *(*) }
}
