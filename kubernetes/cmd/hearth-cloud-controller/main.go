// Command hearth-cloud-controller is Kubernetes's cloud controller manager for Hearth.
package main

import (
	"cmp"
	"os"

	"k8s.io/apimachinery/pkg/util/wait"
	cloudprovider "k8s.io/cloud-provider"
	"k8s.io/cloud-provider/app"
	"k8s.io/cloud-provider/app/config"
	"k8s.io/cloud-provider/names"
	"k8s.io/cloud-provider/options"
	"k8s.io/component-base/cli"
	cliflag "k8s.io/component-base/cli/flag"
	"k8s.io/klog/v2"

	"hearth/kubernetes/internal/cloud"
	"hearth/kubernetes/internal/hearth"
)

const program = "hearth-cloud-controller"

func main() {
	defaults, err := options.NewCloudControllerManagerOptions()
	if err != nil {
		klog.Exit(err)
	}
	defaults.KubeCloudShared.CloudProvider.Name = cloud.ProviderName
	command := app.NewCloudControllerManagerCommand(defaults, newCloud, app.DefaultInitFuncConstructors,
		names.CCMControllerAliases(), cliflag.NamedFlagSets{}, wait.NeverStop)
	command.Use = program
	os.Exit(cli.Run(command))
}

func newCloud(completed *config.CompletedConfig) cloudprovider.Interface {
	session, err := hearth.Connect(program)
	if err != nil {
		klog.Exit(err)
	}
	settings := &completed.ComponentConfig.KubeCloudShared
	settings.ClusterName = session.Cluster
	settings.ClusterCIDR = cmp.Or(settings.ClusterCIDR, os.Getenv("HEARTH_POD_RANGE"))
	if settings.ClusterCIDR == "" {
		settings.ConfigureCloudRoutes = false
	}
	return cloud.New(session)
}
