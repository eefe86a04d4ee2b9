// Runs cert-manager's controllers for Certificates and for CA and self-signed Issuers in one namespace. cert-manager
// does not publish the module of its own command, which only adds flags, leader election and the other issuers.
//
// Usage: cert-manager NAMESPACE, with the cluster in KUBECONFIG.
package main

import (
	"context"
	"log"
	"os"
	"time"

	"github.com/cert-manager/cert-manager/pkg/controller"
	_ "github.com/cert-manager/cert-manager/pkg/controller/certificaterequests/approver"
	_ "github.com/cert-manager/cert-manager/pkg/controller/certificaterequests/ca"
	_ "github.com/cert-manager/cert-manager/pkg/controller/certificaterequests/selfsigned"
	_ "github.com/cert-manager/cert-manager/pkg/controller/certificates/issuing"
	_ "github.com/cert-manager/cert-manager/pkg/controller/certificates/keymanager"
	_ "github.com/cert-manager/cert-manager/pkg/controller/certificates/readiness"
	_ "github.com/cert-manager/cert-manager/pkg/controller/certificates/requestmanager"
	_ "github.com/cert-manager/cert-manager/pkg/controller/certificates/revisionmanager"
	_ "github.com/cert-manager/cert-manager/pkg/controller/certificates/trigger"
	_ "github.com/cert-manager/cert-manager/pkg/controller/issuers"
	_ "github.com/cert-manager/cert-manager/pkg/issuer/ca"
	_ "github.com/cert-manager/cert-manager/pkg/issuer/selfsigned"
)

func main() {
	if len(os.Args) != 2 || os.Getenv("KUBECONFIG") == "" {
		log.Fatal("usage: KUBECONFIG=FILE cert-manager NAMESPACE")
	}
	ctx := context.Background()
	options := controller.ContextOptions{Kubeconfig: os.Getenv("KUBECONFIG"), Namespace: os.Args[1]}
	options.CertificateRequestMinimumBackoffDuration = time.Second
	options.CertificateRequestMaximumBackoffDuration = 10 * time.Second
	factory, err := controller.NewContextFactory(ctx, options)
	if err != nil {
		log.Fatal(err)
	}
	// Each import above has registered a controller, and each controller asks for its informers when it is created.
	controllers := map[string]controller.Interface{}
	for name, create := range controller.Known() {
		if controllers[name], err = create(factory); err != nil {
			log.Fatalf("%s: %v", name, err)
		}
	}
	shared, err := factory.Build()
	if err != nil {
		log.Fatal(err)
	}
	shared.SharedInformerFactory.Start(ctx.Done())
	shared.KubeSharedInformerFactory.Start(ctx.Done())
	for name, running := range controllers {
		go func() { log.Fatalf("%s stopped: %v", name, running.Run(1, ctx)) }()
	}
	select {}
}
