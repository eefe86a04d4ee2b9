// Command image builds a container image from a Dockerfile without a container
// engine: the same Dockerfile and files give the same archive, bit for bit.
// The archive is an OCI layout that `docker load` understands as well.
package main

import (
	"archive/tar"
	"bytes"
	"crypto/sha256"
	"encoding/json"
	"errors"
	"flag"
	"fmt"
	"io"
	"os"
	"path/filepath"
	"runtime"
	"strings"
	"time"

	v1 "github.com/google/go-containerregistry/pkg/v1"
	"github.com/google/go-containerregistry/pkg/v1/empty"
	"github.com/google/go-containerregistry/pkg/v1/mutate"
	"github.com/google/go-containerregistry/pkg/v1/static"
	"github.com/google/go-containerregistry/pkg/v1/tarball"
	"github.com/google/go-containerregistry/pkg/v1/types"
)

const usage = `usage: image -t NAME:TAG -o OUT.tar [-f DOCKERFILE] CONTEXT

Builds the image that DOCKERFILE (CONTEXT/Dockerfile) describes, whose base
must be scratch, from the files in the folder CONTEXT, as an OCI archive.
`

func main() {
	name := flag.String("t", "", "name of the image, with a tag")
	out := flag.String("o", "", "archive to write")
	file := flag.String("f", "", "the Dockerfile")
	flag.Usage = func() { fmt.Fprint(os.Stderr, usage) }
	flag.Parse()
	if *name == "" || *out == "" || flag.NArg() != 1 {
		flag.Usage()
		os.Exit(2)
	}
	context := flag.Arg(0)
	if *file == "" {
		*file = filepath.Join(context, "Dockerfile")
	}
	if err := build(*file, context, *name, *out); err != nil {
		fmt.Fprintf(os.Stderr, "image: %v\n", err)
		os.Exit(1)
	}
}

func build(dockerfile, context, name, out string) (err error) {
	if base := name[strings.LastIndexByte(name, '/')+1:]; !strings.Contains(base, ":") || !strings.Contains(name, "/") {
		return fmt.Errorf("%s: the name needs a registry and a tag, as in localhost/lockstep:dev", name)
	}
	text, err := os.ReadFile(dockerfile)
	if err != nil {
		return err
	}
	r, err := parseDockerfile(string(text))
	if err != nil {
		return fmt.Errorf("%s: %w", dockerfile, err)
	}
	files, err := assemble(context, r.copies)
	if err != nil {
		return fmt.Errorf("%s: %w", dockerfile, err)
	}

	var layer bytes.Buffer
	if err := files.write(&layer); err != nil {
		return err
	}

	// An archive under its final name is always a whole one.
	partial, err := os.CreateTemp(filepath.Dir(out), ".image-*")
	if err != nil {
		return err
	}
	defer func() {
		partial.Close()
		if err != nil {
			os.Remove(partial.Name())
		}
	}()
	if err := writeArchive(partial, r, name, layer.Bytes()); err != nil {
		return err
	}
	if err := partial.Chmod(0o644); err != nil {
		return err
	}
	return os.Rename(partial.Name(), out)
}

const defaultPath = "PATH=/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin"

func newImage(r *recipe, layer []byte) (v1.Image, error) {
	env, epoch := r.env, v1.Time{Time: time.Unix(0, 0).UTC()}
	if !hasPath(env) {
		env = append([]string{defaultPath}, env...) // as Docker does
	}
	scratch := mutate.ConfigMediaType(mutate.MediaType(empty.Image, types.OCIManifestSchema1), types.OCIConfigJSON)
	base, err := mutate.ConfigFile(scratch, &v1.ConfigFile{
		Created: epoch, Architecture: runtime.GOARCH, OS: "linux", RootFS: v1.RootFS{Type: "layers"},
		Config: v1.Config{User: r.user, Env: env, Entrypoint: r.entrypoint, Cmd: r.cmd,
			WorkingDir: r.workdir, Labels: r.labels},
	})
	if err != nil {
		return nil, err
	}
	return mutate.Append(base, mutate.Addendum{
		Layer:   static.NewLayer(layer, types.OCIUncompressedLayer),
		History: v1.History{Created: epoch, CreatedBy: "tests/cluster/image"},
	})
}

// writeArchive packs the files itself, because go-containerregistry writes an OCI layout only as a directory.
func writeArchive(w io.Writer, r *recipe, name string, layer []byte) error {
	image, err := newImage(r, layer)
	if err != nil {
		return err
	}
	annotations := map[string]string{
		"io.containerd.image.name":          name,
		"org.opencontainers.image.ref.name": name[strings.LastIndexByte(name, ':')+1:],
	}
	entry := mutate.IndexAddendum{Add: image, Descriptor: v1.Descriptor{Annotations: annotations}}
	index, indexErr := mutate.AppendManifests(empty.Index, entry).RawManifest()
	manifest, manifestErr := image.RawManifest()
	config, configErr := image.RawConfigFile()
	layerPath := blob(layer)
	// For `docker load` of engines that do not read the OCI layout.
	legacy, err := json.Marshal(
		tarball.Manifest{{Config: blob(config), RepoTags: []string{name}, Layers: []string{layerPath}}})
	if err := errors.Join(indexErr, manifestErr, configErr, err); err != nil {
		return err
	}

	out := tar.NewWriter(w)
	for _, f := range []struct {
		name string
		data []byte
	}{
		{"oci-layout", []byte(`{"imageLayoutVersion":"1.0.0"}`)},
		{"index.json", index},
		{"manifest.json", legacy},
		{blob(config), config},
		{blob(manifest), manifest},
		{layerPath, layer},
	} {
		size := int64(len(f.data))
		h := &tar.Header{Name: f.name, Mode: 0o644, Size: size, ModTime: time.Unix(0, 0), Format: tar.FormatUSTAR}
		if err := out.WriteHeader(h); err != nil {
			return err
		}
		if _, err := out.Write(f.data); err != nil {
			return err
		}
	}
	return out.Close()
}

func hasPath(env []string) bool {
	for _, e := range env {
		if strings.HasPrefix(e, "PATH=") {
			return true
		}
	}
	return false
}

func blob(data []byte) string { return fmt.Sprintf("blobs/sha256/%x", sha256.Sum256(data)) }
