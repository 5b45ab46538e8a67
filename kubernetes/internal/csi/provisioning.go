package csi

import (
	"context"
	"fmt"
	"time"

	"github.com/container-storage-interface/spec/lib/go/csi"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/types/known/timestamppb"

	"hearth.internal/sdk/api"
	"hearth/kubernetes/internal/hearth"
)

// A creation describes a volume or a snapshot, which in Hearth is a read-only volume.
type creation struct {
	name       string
	parameters map[string]string
	capacity   *csi.CapacityRange
	sourceID   string
	isSnapshot bool
}

// create returns only a volume that is complete. Its name finds the volume of an interrupted call.
func (c *Controller) create(ctx context.Context, wanted creation) (*api.Volume, error) {
	request := api.VolumeCreate{Name: hearthName(wanted.name), Labels: map[string]string{hearth.ClusterLabel: c.Session.Cluster}}
	if err := applyParameters(wanted.parameters, &request); err != nil {
		return nil, err
	}
	release, err := c.locks.acquire(request.Name)
	if err != nil {
		return nil, err
	}
	defer release()

	volume, err := c.findCreated(ctx, request.Name, wanted.sourceID)
	if err != nil {
		return nil, err
	}
	if volume == nil {
		volume, err = c.startCreation(ctx, wanted, request)
	} else {
		err = c.checkSame(volume, wanted, request)
	}
	if err != nil {
		return nil, err
	}
	if volume.State == "creating" {
		if volume, err = c.await(ctx, volume); err != nil {
			return nil, err
		}
	}
	if volume.State == "creating" || volume.State == "deleting" {
		return nil, fmt.Errorf("volume `%s` is %s", volume.Name, volume.State)
	}
	return volume, nil
}

// findCreated returns nil if no earlier call has requested the volume. A copy that is queued behind other work on its
// source does not exist yet, and must not be requested again.
func (c *Controller) findCreated(ctx context.Context, name, sourceID string) (*api.Volume, error) {
	ref := hearth.Ref{Project: c.Session.Project, ID: name}
	volume, err := c.Session.FindVolume(ctx, ref)
	if volume != nil || err != nil || sourceID == "" {
		return volume, err
	}
	if err := c.awaitOpenOperations(ctx, ref.Project, name, "create_volume"); err != nil {
		return nil, err
	}
	return c.Session.FindVolume(ctx, ref)
}

func (c *Controller) startCreation(ctx context.Context, wanted creation, request api.VolumeCreate) (*api.Volume, error) {
	var sourceBytes int64
	if wanted.sourceID != "" {
		source, err := c.get(ctx, wanted.sourceID)
		if err != nil {
			return nil, err
		}
		request.Source = &source.ID
		request.Labels[sourceLabel] = wanted.sourceID
		sourceBytes = source.SizeBytes
	}
	if wanted.isSnapshot {
		request.Snapshot = api.Ptr(true)
	} else {
		size, err := sizeWithin(wanted.capacity, sourceBytes)
		if err != nil {
			return nil, err
		}
		request.SizeBytes = &size
	}
	volume, err := c.Session.CreateVolume(ctx, c.Session.Project, request)
	if err != nil {
		return nil, refusalOf(err)
	}
	if err := c.Session.Wait(ctx, c.Session.Project, volume.Operation); err != nil {
		return nil, err
	}
	return c.Session.GetVolume(ctx, c.Session.Project, request.Name)
}

func (c *Controller) checkSame(volume *api.Volume, wanted creation, request api.VolumeCreate) error {
	limit := wanted.capacity.GetLimitBytes()
	var difference string
	switch {
	case volume.Labels[hearth.ClusterLabel] != c.Session.Cluster:
		difference = "owner"
	case volume.Labels[sourceLabel] != wanted.sourceID || hearth.Value(volume.Snapshot) != wanted.isSnapshot:
		difference = "source"
	case volume.SizeBytes < wanted.capacity.GetRequiredBytes() || (limit != 0 && volume.SizeBytes > limit):
		difference = "size"
	case request.Class != nil && *request.Class != volume.Class:
		difference = "class"
	default:
		return nil
	}
	return status.Errorf(codes.AlreadyExists, "volume `%s` exists with another %s", volume.Name, difference)
}

// delete moves a volume or snapshot to the project's trash.
func (c *Controller) delete(ctx context.Context, id string) error {
	release, err := c.locks.acquire(id)
	if err != nil {
		return err
	}
	defer release()
	volume, err := c.find(ctx, id)
	if volume == nil {
		return err
	}
	if volume.Labels[hearth.ClusterLabel] != c.Session.Cluster {
		return status.Errorf(codes.FailedPrecondition, "volume `%s` lacks the label %s=%s, so it is left alone; delete it with `hearth volume delete`",
			volume.Name, hearth.ClusterLabel, c.Session.Cluster)
	}
	if volume.State != "deleting" {
		if volume, err = c.Session.DeleteVolume(ctx, volume.ProjectID, volume.ID); err != nil {
			return refusalOf(err)
		}
	}
	return c.Session.Wait(ctx, volume.ProjectID, volume.Operation)
}

// CreateSnapshot returns when the copy is complete. Hearth does not say when it has begun, and an application may resume
// its writes as soon as this call returns.
func (c *Controller) CreateSnapshot(ctx context.Context, request *csi.CreateSnapshotRequest) (*csi.CreateSnapshotResponse, error) {
	if err := requireFields(map[string]string{"name": request.Name, "source": request.SourceVolumeId}); err != nil {
		return nil, err
	}
	snapshot, err := c.create(ctx, creation{name: request.Name, parameters: request.Parameters, sourceID: request.SourceVolumeId, isSnapshot: true})
	if err != nil {
		return nil, statusOf(err)
	}
	createdAt, err := time.Parse(time.RFC3339, snapshot.CreatedAt)
	if err != nil {
		return nil, statusOf(err)
	}
	return &csi.CreateSnapshotResponse{Snapshot: &csi.Snapshot{
		SnapshotId:     idOf(snapshot),
		SourceVolumeId: request.SourceVolumeId,
		SizeBytes:      snapshot.SizeBytes,
		CreationTime:   timestamppb.New(createdAt),
		ReadyToUse:     true,
	}}, nil
}

func (c *Controller) DeleteSnapshot(ctx context.Context, request *csi.DeleteSnapshotRequest) (*csi.DeleteSnapshotResponse, error) {
	if err := c.delete(ctx, request.SnapshotId); err != nil {
		return nil, statusOf(err)
	}
	return &csi.DeleteSnapshotResponse{}, nil
}
