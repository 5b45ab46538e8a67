package disk

import (
	"bytes"
	"errors"
	"os"
	"path/filepath"
	"slices"
	"testing"
	"testing/fstest"
)

const testDiskBytes = 320 << 20

func must(t *testing.T, err error) {
	t.Helper()
	if err != nil {
		t.Fatal(err)
	}
}

func blankDisk(t *testing.T) *os.File {
	file, err := os.Create(filepath.Join(t.TempDir(), "disk"))
	must(t, err)
	t.Cleanup(func() { file.Close() })
	must(t, file.Truncate(testDiskBytes))
	return file
}

func write(t *testing.T, file *os.File, offset int64, data []byte) {
	_, err := file.WriteAt(data, offset)
	must(t, err)
}

func holds(t *testing.T, file *os.File, offset int64, data []byte) bool {
	found, err := holdsAt(file, offset, data)
	must(t, err)
	return found
}

func TestADiskWithDataIsNeverFormatted(t *testing.T) {
	data := []byte("the only copy")
	const outsideTheSample = 301<<20 + 5
	cases := map[string]struct {
		wasCreatedEmpty bool
		fill            func(*os.File)
	}{
		"raw data anywhere": {false, func(*os.File) {}},
		"a partition table": {true, func(file *os.File) {
			write(t, file, 446, []byte{0, 0, 0, 0, 0x83, 0, 0, 0, 0, 8, 0, 0, 0, 8, 0, 0})
			write(t, file, 510, []byte{0x55, 0xaa})
		}},
		"a file system that has lost its start": {true, func(file *os.File) {
			must(t, run("mkfs.ext4", "-q", file.Name()))
			write(t, file, 0, make([]byte, 8<<20))
		}},
	}
	for name, each := range cases {
		file := blankDisk(t)
		each.fill(file)
		write(t, file, outsideTheSample, data)
		_, err := prepare(file.Name(), MountOptions{FileSystem: Ext4, WasCreatedEmpty: each.wasCreatedEmpty})
		if !errors.Is(err, ErrHoldsData) || !holds(t, file, outsideTheSample, data) {
			t.Errorf("%s: %v", name, err)
		}
	}
}

func TestFormattingCanBeRepeatedAfterACrashAtEachStep(t *testing.T) {
	const markerOffset = testDiskBytes - markerBytesFromEnd
	const uuidOffset = 1024 + 0x68
	file := blankDisk(t)
	uuidAfterPreparing := func() []byte {
		fileSystem, err := prepare(file.Name(), MountOptions{FileSystem: Ext4, WasCreatedEmpty: true})
		if err != nil || fileSystem != Ext4 || holds(t, file, markerOffset, marker) {
			t.Fatal(fileSystem, err)
		}
		uuid := make([]byte, 16)
		_, err = file.ReadAt(uuid, uuidOffset)
		must(t, err)
		return uuid
	}
	uuidAfterPreparing()

	// mkfs has written everything but its superblock, and must have left the marker.
	write(t, file, markerOffset, marker)
	must(t, run(append(mkfsCommands[Ext4], file.Name())...))
	write(t, file, 1024, make([]byte, 1024))
	first := uuidAfterPreparing()

	// mkfs has finished.
	write(t, file, markerOffset, marker)
	if !bytes.Equal(first, uuidAfterPreparing()) || !bytes.Equal(first, uuidAfterPreparing()) {
		t.Error("a complete file system was formatted again")
	}
}

func TestAReadOnlyDiskIsNotFormatted(t *testing.T) {
	if _, err := prepare(blankDisk(t).Name(), MountOptions{FileSystem: Ext4, IsReadOnly: true}); err == nil {
		t.Error("it was accepted")
	}
}

func TestAVolumeThatIsNotStagedIsNotPublished(t *testing.T) {
	target := filepath.Join(t.TempDir(), "pod")
	err := Bind("/dev/vdb", t.TempDir(), target, false)
	if _, statErr := os.Stat(target); !errors.Is(err, ErrNotMounted) || statErr == nil {
		t.Errorf("the pod would write to the node's disk: %v", err)
	}
}

func TestADiskIsFoundByItsWholeSerialNumber(t *testing.T) {
	sysBlock := fstest.MapFS{
		"vda/serial":          {Data: []byte("abc-longer")},
		"vdb/serial":          {Data: []byte("abc")},
		"sda/device/vpd_pg80": {Data: []byte("\x00\x80\x00\x03xyz")},
		"loop0/size":          {},
	}
	for serial, want := range map[string][]string{"abc": {"vdb"}, "xyz": {"sda"}, "ab": nil} {
		if names, err := namesWithSerial(sysBlock, serial); err != nil || !slices.Equal(names, want) {
			t.Errorf("%s: %v, %v", serial, names, err)
		}
	}
}
