/* The soak's guest: a real-mode program that reads and writes its virtio disks on request. Requests are UDP datagrams to
 * any port; mod.rs is the client. It also obeys the power button and releases devices that are being unplugged. */

typedef unsigned char u8;
typedef unsigned short u16;
typedef unsigned u32;

/* The boot sector loads the rest to 0x7e00. Variables are at 0x1000 and up, away from the code, whose pages are slow to
 * write under emulation. */
asm(".section .boot, \"ax\"\n"
    "  xor %eax, %eax; mov %ax, %ds; mov %ax, %es; mov %ax, %ss; mov $0x7000, %esp; cld\n"
    "  mov $0x42, %ah; mov $1f, %si; int $0x13\n"
    "  xor %ax, %ax; mov $0x1000, %di; mov $0x5000, %cx; rep stosb\n"
    "  ljmp $0, $run\n"
    "1: .word 16, 31, 0x7e00, 0, 1, 0, 0, 0\n"
    "  .org 510; .word 0xaa55\n"
    ".text");

enum { BLOCK = 16384, SECTORS = BLOCK / 512, BUFFER = 0x10000, BUFFER_BLOCKS = 32, REPLY_BLOCKS = 256 };
enum { ROOT_BUS = 1, NIC_BUS = 3, RESCUED_BUS = 17, NET_ID = 0x10411af4, DISK_ID = 0x10421af4 };
enum { INFO, MARK, READ, WRITE, ZERO, TRIM };
enum { OK, NO_DISK, IO_ERROR };
/* Virtio 1.1, sections 2.6.5, 4.1.4.3 and 5.2.6, with the offsets at which QEMU has the structures in BAR 4. */
enum { NEXT = 1, WRITABLE = 2, QUEUE_SIZE = 4, READY = 15 };
enum { FEATURE_SELECT = 8, FEATURES = 12, STATUS = 20, SELECT = 22, SIZE = 24, ENABLE = 28, RINGS = 32 };
enum { CONFIG = 0x2000, NOTIFY = 0x3000 };
enum { BLK_IN = 0, BLK_OUT = 1, BLK_FLUSH = 4, BLK_ID = 8, BLK_DISCARD = 11, BLK_ZEROES = 13 };
/* QEMU's ACPI registers on q35. */
enum { PM_STATUS = 0x600, PM_ENABLE = 0x602, PM_CONTROL = 0x604, POWER_BUTTON = 0x100, GPE_STATUS = 0x620, GPE_PCI = 2 };
enum { SLOTS_DOWN = 0xcc4, EJECT = 0xcc8, BUS_SELECT = 0xcd0 };

struct queue {
    struct descriptor { u32 address, high, length; u16 flags, next; } descriptors[QUEUE_SIZE];
    struct { u16 flags, index, ring[QUEUE_SIZE + 2]; } available;
    volatile struct { u16 flags, index; u32 ring[2 * QUEUE_SIZE + 1]; } used;
} __attribute__((aligned(16)));

static struct device { struct queue queues[2]; u32 window; u8 serial[20]; } devices[RESCUED_BUS + 1];

static struct __attribute__((packed)) {
    u8 virtio[12], to[6], from[6];
    u16 type;
    union {
        struct { u8 header[7], operation, sender[10], target[10]; } arp;
        struct __attribute__((packed)) {
            u8 header[9], protocol, checksum[2], from[4], to[4], from_port[2], to_port[2];
            u16 length, udp_checksum;
            u32 sequence, command, first, count, value;
            u8 serial[20];
            u32 status, reply[1 + REPLY_BLOCKS];
        } ip;
        u8 payload[1600];
    };
} frame;

static u32 mark;

static void out8(u16 port, u8 value) { asm volatile("outb %0, %1" : : "a"(value), "d"(port) : "memory"); }
static void out16(u16 port, u16 value) { asm volatile("outw %0, %1" : : "a"(value), "d"(port) : "memory"); }
static void out32(u16 port, u32 value) { asm volatile("outl %0, %1" : : "a"(value), "d"(port) : "memory"); }
static u8 in8(u16 port) { u8 value; asm volatile("inb %1, %0" : "=a"(value) : "d"(port)); return value; }
static u16 in16(u16 port) { u16 value; asm volatile("inw %1, %0" : "=a"(value) : "d"(port)); return value; }
static u32 in32(u16 port) { u32 value; asm volatile("inl %1, %0" : "=a"(value) : "d"(port)); return value; }

/* Devices are polled on timer ticks: a thousand a second while there is work, otherwise 18. */
static void set_timer(u16 divisor) { out8(0x43, 0x34); out8(0x40, divisor); out8(0x40, divisor >> 8); }
static void wait_for_tick(void) { asm volatile("sti; hlt" : : : "memory"); }

static u32 pci_read(u32 bus, u32 at) { out32(0xcf8, 1u << 31 | bus << 16 | at); return in32(0xcfc); }
static void pci_write(u32 bus, u32 at, u32 value) { out32(0xcf8, 1u << 31 | bus << 16 | at); out32(0xcfc, value); }

/* Registers are reached through the PCI configuration access capability, so a hot-plugged device needs no address. */
static u32 aim(u32 bus, u32 offset, u32 length) {
    u32 window = devices[bus].window;
    pci_write(bus, window + 4, 4);
    pci_write(bus, window + 8, offset);
    pci_write(bus, window + 12, length);
    return window + 16;
}
static void set(u32 bus, u32 offset, u32 length, u32 value) { pci_write(bus, aim(bus, offset, length), value); }
static u32 get(u32 bus, u32 offset, u32 length) { return pci_read(bus, aim(bus, offset, length)); }

static void start_device(u32 bus, u32 queues, u32 features) {
    u32 at = pci_read(bus, 0x34) & 0xff;
    while ((pci_read(bus, at) & 0xff0000ff) != 0x05000009) at = pci_read(bus, at) >> 8 & 0xff;
    devices[bus] = (struct device){.window = at};
    u32 command = pci_read(bus, 4) & 0xffff;
    if (!(command & 4)) pci_write(bus, 4, command | 4); /* bus master */
    set(bus, STATUS, 1, 0);
    set(bus, STATUS, 1, 3);
    for (u32 half = 0; half < 2; half++) {
        set(bus, FEATURE_SELECT, 4, half);
        set(bus, FEATURES, 4, half ? 1 : features);
    }
    set(bus, STATUS, 1, 11);
    for (u32 number = 0; number < queues; number++) {
        struct queue *queue = &devices[bus].queues[number];
        u32 rings[6] = {(u32)queue->descriptors, 0, (u32)&queue->available, 0, (u32)&queue->used, 0};
        queue->available.flags = 1; /* no interrupts */
        set(bus, SELECT, 2, number);
        set(bus, SIZE, 2, QUEUE_SIZE);
        for (u32 i = 0; i < 6; i++) set(bus, RINGS + 4 * i, 4, rings[i]);
        set(bus, ENABLE, 2, 1);
    }
    set(bus, STATUS, 1, READY);
}

/* A queue has one request at a time, which starts at descriptor 0. */
static void submit(u32 bus, u32 number) {
    asm volatile("" : : : "memory");
    devices[bus].queues[number].available.index++;
    set(bus, NOTIFY + 4 * number, 2, number);
}
static int is_busy(struct queue *queue) {
    int busy = queue->used.index != queue->available.index;
    asm volatile("" : : : "memory");
    return busy;
}

static void disk_request(u32 bus, u32 type, u32 block, u32 data, u32 length) {
    volatile u32 header[4] = {type, 0, block * SECTORS, 0};
    volatile u8 status = 1;
    struct queue *queue = devices[bus].queues;
    u16 direction = type == BLK_IN || type == BLK_ID ? WRITABLE : 0;
    queue->descriptors[0] = (struct descriptor){(u32)header, 0, sizeof header, NEXT, length ? 1 : 2};
    queue->descriptors[1] = (struct descriptor){data, 0, length, NEXT | direction, 2};
    queue->descriptors[2] = (struct descriptor){(u32)&status, 0, 1, WRITABLE, 0};
    submit(bus, 0);
    while (is_busy(queue)) wait_for_tick();
    if (status) frame.ip.status = IO_ERROR;
}

static int is_rescue(void) { return pci_read(RESCUED_BUS, 0) == DISK_ID; }

/* Returns the bus of a disk, or 0. An empty serial number stands for the root disk. */
static u32 find_disk(u8 *serial) {
    for (u32 bus = 1; bus <= RESCUED_BUS; bus++) {
        if (pci_read(bus, 0) != DISK_ID) continue;
        if (!devices[bus].window || (u8)get(bus, STATUS, 1) != READY) {
            start_device(bus, 1, 1 << 9 | 1 << 13 | 1 << 14); /* flush, discard, write zeroes */
            disk_request(bus, BLK_ID, 0, (u32)devices[bus].serial, 20);
        }
        u32 same = 0;
        while (same < 20 && serial[same] == devices[bus].serial[same]) same++;
        if (*serial ? same == 20 : bus == (is_rescue() ? RESCUED_BUS : ROOT_BUS)) return bus;
    }
    return 0;
}

static volatile u32 __seg_fs *buffer_block(u32 index) {
    asm volatile("mov %w0, %%fs" : : "r"((BUFFER + index * BLOCK) / 16 - 1) : "memory");
    return (u32 __seg_fs *)16;
}

/* The same as `digest` in disk.rs. */
static u32 digest(volatile u32 __seg_fs *words) {
    u32 first = words[0], sum = 0;
    for (u32 i = 0; i < BLOCK / 4; i++) sum = (sum << 5 | sum >> 27) * 0x9e3779b1 + (words[i] ^ first);
    return first + sum;
}

static void read_disk(u32 bus, u32 first) {
    u32 blocks = frame.ip.reply[0] = get(bus, CONFIG, 4) / SECTORS;
    for (u32 i = 0; i < REPLY_BLOCKS && first + i < blocks; i++) {
        if (i % BUFFER_BLOCKS == 0) disk_request(bus, BLK_IN, first + i, BUFFER, BUFFER_BLOCKS * BLOCK);
        frame.ip.reply[1 + i] = digest(buffer_block(i % BUFFER_BLOCKS));
    }
}

static void write_disk(u32 bus, u32 command, u32 first, u32 count, u32 value) {
    volatile u32 range[4] = {first * SECTORS, 0, count * SECTORS, 0};
    if (command == WRITE) {
        for (u32 block = 0; block < count; block++) {
            volatile u32 __seg_fs *words = buffer_block(block);
            for (u32 i = 0; i < BLOCK / 4; i++) words[i] = value;
        }
        disk_request(bus, BLK_OUT, first, BUFFER, count * BLOCK);
    } else {
        disk_request(bus, command == ZERO ? BLK_ZEROES : BLK_DISCARD, 0, (u32)range, sizeof range);
    }
    disk_request(bus, BLK_FLUSH, 0, 0, 0);
}

static u32 count_devices(u32 id) {
    u32 count = 0;
    for (u32 bus = 1; bus <= RESCUED_BUS; bus++) count += pci_read(bus, 0) == id;
    return count;
}

static void execute(void) {
    u32 command = frame.ip.command, bus;
    if (command == INFO) {
        frame.ip.reply[0] = mark;
        frame.ip.reply[1] = is_rescue();
        frame.ip.reply[2] = count_devices(DISK_ID);
        frame.ip.reply[3] = count_devices(NET_ID);
    } else if (command == MARK) {
        mark = frame.ip.value;
    } else if (!(bus = find_disk(frame.ip.serial))) {
        frame.ip.status = NO_DISK;
    } else if (command == READ) {
        read_disk(bus, frame.ip.first);
    } else {
        write_disk(bus, command, frame.ip.first, frame.ip.count, frame.ip.value);
    }
}

static void swap(u8 *a, u8 *b, u32 length) {
    for (u32 i = 0; i < length; i++) { u8 byte = a[i]; a[i] = b[i]; b[i] = byte; }
}
static void copy_mac(u8 *to) { for (u32 i = 0; i < 6; i++) to[i] = get(NIC_BUS, CONFIG + i, 1); }

/* Turns the frame into its reply, and returns that one's length or 0. A reply is as long as its request, so the IP
 * checksum stays valid. */
static u32 reply(void) {
    swap(frame.to, frame.from, 6);
    copy_mac(frame.from);
    for (u32 i = 0; i < sizeof frame.virtio; i++) frame.virtio[i] = 0;
    if (frame.type == 0x0608 && frame.arp.operation == 1) {
        frame.arp.operation = 2;
        swap(frame.arp.sender, frame.arp.target, 10);
        copy_mac(frame.arp.sender);
        return 26 + sizeof frame.arp;
    }
    if (frame.type != 0x0008 || frame.ip.protocol != 17 || __builtin_bswap16(frame.ip.length) != sizeof frame.ip - 20) return 0;
    swap(frame.ip.from, frame.ip.to, 4);
    swap(frame.ip.from_port, frame.ip.to_port, 2);
    frame.ip.udp_checksum = 0;
    execute();
    return 26 + sizeof frame.ip;
}

static void handle_acpi(void) {
    if (in16(PM_STATUS) & POWER_BUTTON) out16(PM_CONTROL, 0x2000);
    if (!(in8(GPE_STATUS) & GPE_PCI)) return;
    out8(GPE_STATUS, GPE_PCI);
    for (u32 bus = 0; bus <= RESCUED_BUS; bus++) {
        out32(BUS_SELECT, bus);
        u32 slots = in32(SLOTS_DOWN);
        if (slots) out32(EJECT, slots);
    }
}

void run(void) {
    struct queue *receive = devices[NIC_BUS].queues, *transmit = receive + 1;
    out8(0x3f8, '\n'); /* Output on the console tells the agent that the firmware is through. */
    out16(PM_ENABLE, POWER_BUTTON);
    start_device(NIC_BUS, 2, 1 << 5); /* MAC address */
    receive->descriptors[0] = (struct descriptor){(u32)&frame, 0, sizeof frame, WRITABLE, 0};
    for (;;) {
        submit(NIC_BUS, 0);
        for (u32 ticks = 0; handle_acpi(), is_busy(receive); ticks++) {
            if (ticks == 10) set_timer(0);
            wait_for_tick();
        }
        set_timer(1193);
        transmit->descriptors[0] = (struct descriptor){(u32)&frame, 0, reply(), 0, 0};
        if (transmit->descriptors[0].length) submit(NIC_BUS, 1);
        while (is_busy(transmit)) wait_for_tick();
    }
}
