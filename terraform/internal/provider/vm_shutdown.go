package provider

import (
	"context"
	"errors"
	"sync"
	"sync/atomic"

	"hearth.internal/sdk/api"
)

// shutdowns lets concurrent changes share one shutdown of their VM. It holds a *shutdown for each PROJECT/VM.
type shutdowns struct{ sync.Map }

type shutdown struct {
	sync.Mutex
	users      atomic.Int32
	wasRunning bool
}

// whileStopped shuts a running VM down for a change. It starts the VM again also after a failure or an interrupt.
func (s *session) whileStopped(ctx context.Context, project, name string, change func() error) error {
	shared := new(shutdown)
	if !s.IsDryRun() {
		stored, _ := s.shutdowns.LoadOrStore(project+"/"+name, shared)
		shared = stored.(*shutdown)
	}
	shared.users.Add(1)
	shared.Lock()
	defer shared.Unlock()
	wait := func(vm *api.Vm, err error) error {
		if err != nil {
			return err
		}
		return s.Wait(ctx, project, vm.Operation)
	}
	vm, err := s.GetVM(ctx, project, name)
	if err == nil && value(vm.Paused) {
		// Only a guest that runs can unmount its disks.
		err = wait(s.ResumeVM(ctx, project, name))
	}
	if err == nil && isRunning(vm) {
		shared.wasRunning = true
		err = wait(s.StopVM(ctx, project, name, api.VmStop{}))
	}
	if err == nil {
		err = change()
	}
	if shared.users.Add(-1) > 0 || !shared.wasRunning {
		return err
	}
	shared.wasRunning = false
	lasting, cancel := context.WithTimeout(context.WithoutCancel(ctx), defaultTimeouts["read"])
	defer cancel()
	return errors.Join(err, wait(s.StartVM(lasting, project, name)))
}

func isRunning(vm *api.Vm) bool { return vm.DesiredPower == "on" && vm.State != "stopped" }
