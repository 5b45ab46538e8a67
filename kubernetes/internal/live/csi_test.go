package live

import (
	"context"
	"net/http"
	"os"
	"strings"
	"testing"

	spec "github.com/container-storage-interface/spec/lib/go/csi"

	"hearth.internal/sdk/api"
	"hearth/kubernetes/internal/csi"
	"hearth/kubernetes/internal/hearth"
)

var fileSystem = &spec.VolumeCapability{
	AccessType: &spec.VolumeCapability_Mount{Mount: &spec.VolumeCapability_MountVolume{}},
	AccessMode: &spec.VolumeCapability_AccessMode{Mode: spec.VolumeCapability_AccessMode_SINGLE_NODE_WRITER},
}

// calling binds a request to a method of the controller, and stores its response.
func calling[Request, Response any](method func(*csi.Controller, context.Context, Request) (Response, error), request Request, response *Response) func(context.Context, *hearth.Session) error {
	return func(ctx context.Context, session *hearth.Session) error {
		result, err := method(&csi.Controller{Session: session}, ctx, request)
		if response != nil {
			*response = result
		}
		return err
	}
}

func createVolume(t *testing.T, name string, source *spec.VolumeContentSource) string {
	var created *spec.CreateVolumeResponse
	withCrashes(t, calling((*csi.Controller).CreateVolume, &spec.CreateVolumeRequest{
		Name: name, VolumeCapabilities: []*spec.VolumeCapability{fileSystem}, VolumeContentSource: source,
		CapacityRange: &spec.CapacityRange{RequiredBytes: 1_000_000}, Parameters: map[string]string{"class": os.Getenv("VOLUME_CLASS")},
	}, &created))
	return created.Volume.VolumeId
}

func publish(volume string, vm *api.Vm) func(context.Context, *hearth.Session) error {
	request := &spec.ControllerPublishVolumeRequest{VolumeId: volume, NodeId: vm.ID, VolumeCapability: fileSystem}
	return calling((*csi.Controller).ControllerPublishVolume, request, nil)
}

func unpublish(volume string, vm *api.Vm) func(context.Context, *hearth.Session) error {
	return calling((*csi.Controller).ControllerUnpublishVolume, &spec.ControllerUnpublishVolumeRequest{VolumeId: volume, NodeId: vm.ID}, nil)
}

func deleteVolume(volume string) func(context.Context, *hearth.Session) error {
	return calling((*csi.Controller).DeleteVolume, &spec.DeleteVolumeRequest{VolumeId: volume}, nil)
}

func TestEveryVolumeCallSurvivesCrashes(t *testing.T) {
	admin := adminSession(t)
	first := createVM(t, "first", "a", "")
	second := createVM(t, "second", "b", "")
	id := createVolume(t, "Any text, even this", nil)
	ref, _ := hearth.ParseRef(id)
	volume := func() *api.Volume { return must(admin.GetVolume(t.Context(), ref.Project, ref.ID)) }
	expectHolder := func(name string) {
		t.Helper()
		if now := volume(); hearth.Value(now.VM) != name {
			t.Fatalf("the volume is %s at %q, not at %q", now.State, hearth.Value(now.VM), name)
		}
	}

	withCrashes(t, publish(id, first))
	expectHolder("first")
	if publish(id, second)(t.Context(), ownSession(t)) == nil {
		t.Fatal("a second VM got the volume")
	}
	withCrashes(t, unpublish(id, second))
	expectHolder("first")
	for name, session := range wrongSessions(t) {
		if unpublish(id, first)(t.Context(), session) == nil || deleteVolume(id)(t.Context(), session) == nil {
			t.Errorf("with %s, the volume looks deleted", name)
		}
	}

	grow := &spec.ControllerExpandVolumeRequest{VolumeId: id, CapacityRange: &spec.CapacityRange{RequiredBytes: 3 << 20}}
	withCrashes(t, calling((*csi.Controller).ControllerExpandVolume, grow, nil))
	var snapshot *spec.CreateSnapshotResponse
	withCrashes(t, calling((*csi.Controller).CreateSnapshot, &spec.CreateSnapshotRequest{Name: "monday", SourceVolumeId: id}, &snapshot))
	source := &spec.VolumeContentSource_SnapshotSource{SnapshotId: snapshot.Snapshot.SnapshotId}
	restored := createVolume(t, "restored", &spec.VolumeContentSource{Type: &spec.VolumeContentSource_Snapshot{Snapshot: source}})
	volumes := must(admin.AllVolumes(t.Context(), project))
	if len(volumes) != 3 || volumes[2].SizeBytes != 3<<20 || volumes[2].Class != os.Getenv("VOLUME_CLASS") {
		t.Fatalf("%+v", volumes)
	}

	// The pod leaves a node while its volume is still on the way there.
	withCrashes(t, unpublish(id, first))
	crashAt(t, func(request *http.Request) bool { return strings.HasSuffix(request.URL.Path, "/attach") }, publish(id, second))
	check(unpublish(id, second)(t.Context(), ownSession(t)))
	expectHolder("")
	if now := volume(); now.Class == "local" && *now.Node != *second.Node {
		t.Fatalf("the volume is on %s, so its attachment is still queued", *now.Node)
	}

	// A copy is requested while the volume moves back, so it is queued. No repetition may queue another.
	crashAt(t, func(request *http.Request) bool { return strings.HasSuffix(request.URL.Path, "/attach") }, publish(id, first))
	clone := createVolume(t, "clone", &spec.VolumeContentSource{Type: &spec.VolumeContentSource_Volume{Volume: &spec.VolumeContentSource_VolumeSource{VolumeId: id}}})
	if creations := must(admin.ListOperations(t.Context(), project, api.WithFieldSelector("kind=create_volume"))); len(creations.Items) != 4 {
		t.Fatalf("%+v", creations)
	}
	withCrashes(t, deleteVolume(clone))
	withCrashes(t, publish(id, first))
	expectHolder("first")
	withCrashes(t, unpublish(id, first))

	withCrashes(t, calling((*csi.Controller).DeleteSnapshot, &spec.DeleteSnapshotRequest{SnapshotId: source.SnapshotId}, nil))
	withCrashes(t, deleteVolume(restored))
	withCrashes(t, deleteVolume(id))
	must(admin.CreateVolume(t.Context(), project, api.VolumeCreate{Name: "foreign", SizeBytes: api.Ptr[int64](1 << 20)}))
	if deleteVolume("foreign")(t.Context(), ownSession(t)) == nil {
		t.Error("a volume without the cluster's label was deleted")
	}
	if volumes := must(admin.AllVolumes(t.Context(), project)); len(volumes) != 1 {
		t.Fatalf("%+v", volumes)
	}
}
