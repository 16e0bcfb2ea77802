// Command agnhost has the subcommands of upstream's test image that the storage cases run.
package main

import (
	"os"

	"github.com/spf13/cobra"
	"k8s.io/kubernetes/test/images/agnhost/mounttest"
	"k8s.io/kubernetes/test/images/agnhost/pause"
	webserver "k8s.io/kubernetes/test/images/agnhost/test-webserver"
)

func main() {
	root := &cobra.Command{Use: "agnhost", Run: pause.CmdPause.Run}
	root.AddCommand(mounttest.CmdMounttest, pause.CmdPause, webserver.CmdTestWebserver)
	if root.Execute() != nil {
		os.Exit(1)
	}
}
