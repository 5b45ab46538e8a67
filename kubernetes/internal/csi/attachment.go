package csi

import (
	"context"
	"fmt"

	"github.com/container-storage-interface/spec/lib/go/csi"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"hearth.internal/sdk/api"
	"hearth/kubernetes/internal/hearth"
)

func (c *Controller) ControllerPublishVolume(ctx context.Context, request *csi.ControllerPublishVolumeRequest) (*csi.ControllerPublishVolumeResponse, error) {
	if err := requireFields(map[string]string{"node ID": request.NodeId}); err != nil {
		return nil, err
	}
	if err := checkCapabilities(request.VolumeCapability); err != nil {
		return nil, err
	}
	volume, err := c.attach(ctx, request.VolumeId, request.NodeId)
	if err != nil {
		return nil, statusOf(err)
	}
	return &csi.ControllerPublishVolumeResponse{PublishContext: map[string]string{serialKey: volume.Serial}}, nil
}

// attach relies on Hearth to move a local volume to the VM's machine first.
func (c *Controller) attach(ctx context.Context, volumeID, vmID string) (*api.Volume, error) {
	release, err := c.locks.acquire(volumeID)
	if err != nil {
		return nil, err
	}
	defer release()
	volume, err := c.get(ctx, volumeID)
	if err != nil {
		return nil, err
	}
	vm, err := c.Session.FindVM(ctx, hearth.Ref{Project: volume.ProjectID, ID: vmID})
	if err != nil {
		return nil, err
	}
	if vm == nil {
		return nil, status.Errorf(codes.NotFound, "VM `%s` does not exist in the project of volume `%s`", vmID, volume.Name)
	}
	if volume, err = c.settle(ctx, volume); err != nil {
		return nil, err
	}
	if volume.VM == nil {
		if volume, err = c.Session.AttachVolume(ctx, volume.ProjectID, volume.ID, api.VolumeAttach{VM: vm.ID}); err != nil {
			return nil, refusalOf(err)
		}
		if volume, err = c.await(ctx, volume); err != nil {
			return nil, err
		}
	}
	if holder := hearth.Value(volume.VM); holder != vm.Name {
		return nil, status.Errorf(codes.FailedPrecondition,
			"volume `%s` is attached to VM `%s`; if no pod uses it there, run `hearth volume detach %[1]s`", volume.Name, holder)
	}
	if volume.State == "attaching" || volume.State == "detaching" {
		return nil, fmt.Errorf("volume `%s` is still %s; see `hearth volume show %[1]s`", volume.Name, volume.State)
	}
	return volume, nil
}

func (c *Controller) ControllerUnpublishVolume(ctx context.Context, request *csi.ControllerUnpublishVolumeRequest) (*csi.ControllerUnpublishVolumeResponse, error) {
	if err := c.detach(ctx, request.VolumeId, request.NodeId); err != nil {
		return nil, statusOf(err)
	}
	return &csi.ControllerUnpublishVolumeResponse{}, nil
}

// detach leaves a volume alone that another VM has. An empty vmID means any VM.
func (c *Controller) detach(ctx context.Context, volumeID, vmID string) error {
	release, err := c.locks.acquire(volumeID)
	if err != nil {
		return err
	}
	defer release()
	volume, err := c.find(ctx, volumeID)
	if volume == nil {
		return err
	}
	if volume, err = c.settle(ctx, volume); err != nil || volume.VM == nil {
		return err
	}
	if vmID != "" {
		vm, err := c.Session.FindVM(ctx, hearth.Ref{Project: volume.ProjectID, ID: vmID})
		if vm == nil || vm.Name != *volume.VM {
			return err
		}
	}
	if volume, err = c.Session.DetachVolume(ctx, volume.ProjectID, volume.ID); err != nil {
		return refusalOf(err)
	}
	return c.Session.Wait(ctx, volume.ProjectID, volume.Operation)
}

// settle waits for what an interrupted call has begun. A request that waits for the volume's move, or for other work, is
// not in the volume's record yet. If it were missed, the volume could end up on a node from which Kubernetes never
// detaches it.
func (c *Controller) settle(ctx context.Context, volume *api.Volume) (*api.Volume, error) {
	if err := c.awaitOpenOperations(ctx, volume.ProjectID, volume.Name, "attach_volume", "detach_volume"); err != nil {
		return nil, err
	}
	return c.Session.GetVolume(ctx, volume.ProjectID, volume.ID)
}
