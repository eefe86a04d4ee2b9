// Command cometbft runs one CometBFT validator with the example kvstore application, for tests/bench/byzantine.
//
// It accepts only port numbers: it listens on and dials 127.0.0.1. Its keys derive from its index, so they are public.
package main

import (
	"errors"
	"flag"
	"fmt"
	"net"
	"os"
	"runtime/debug"
	"strconv"
	"strings"
	"time"

	"github.com/cometbft/cometbft/config"
	"github.com/cometbft/cometbft/crypto/ed25519"
	"github.com/cometbft/cometbft/libs/log"
	"github.com/cometbft/cometbft/node"
	"github.com/cometbft/cometbft/p2p"
	"github.com/cometbft/cometbft/privval"
	"github.com/cometbft/cometbft/proxy"
	"github.com/cometbft/cometbft/types"
)

const pollInterval = 20 * time.Millisecond

func main() {
	dir := flag.String("dir", "", "empty data directory")
	index := flag.Int("index", 0, "position of this validator in -peer-ports")
	peerPorts := flag.String("peer-ports", "", "comma-separated peer ports of all validators")
	clientPort := flag.String("client-port", "", "port for the load generator; it opens when the validator is ready")
	gossip := flag.Bool("gossip", false, "send transactions to all mempools; this helps only with few in flight")
	version := flag.Bool("version", false, "print the version of CometBFT")
	flag.Parse()
	if *version {
		fmt.Println("CometBFT", moduleVersion())
		return
	}
	if err := run(*dir, *index, strings.Split(*peerPorts, ","), *clientPort, *gossip); err != nil {
		fmt.Fprintln(os.Stderr, "cometbft:", err)
		os.Exit(1)
	}
}

func run(dir string, index int, peerPorts []string, clientPort string, gossip bool) error {
	if dir == "" || index < 0 || index >= len(peerPorts) {
		return errors.New("-dir is required, and -index must be a position in -peer-ports")
	}
	for _, port := range append([]string{clientPort}, peerPorts...) {
		if _, err := strconv.ParseUint(port, 10, 16); err != nil {
			return fmt.Errorf("%q is not a port number", port)
		}
	}
	// Trade memory for CPU time, which limits the throughput.
	debug.SetGCPercent(800)
	app := newApplication()
	validator, err := start(configuration(dir, peerPorts[index], gossip), index, len(peerPorts), app)
	if err != nil {
		return err
	}
	connect(validator, peerPorts[:index], len(peerPorts)-1)
	listener, err := net.Listen("tcp", loopback(clientPort))
	if err != nil {
		return err
	}
	return serve(listener, validator.Mempool(), validator.ProxyApp().Query(), app)
}

// configuration returns settings for the highest throughput. It keeps every sync of the defaults.
func configuration(dir, peerPort string, gossip bool) *config.Config {
	c := config.DefaultConfig().SetRoot(dir)
	c.RPC.ListenAddress = ""
	c.TxIndex.Indexer = "null"
	c.Storage.DiscardABCIResponses = true

	c.P2P.ListenAddress = "tcp://" + loopback(peerPort)
	c.P2P.PexReactor = false
	c.P2P.AddrBookStrict = false
	c.P2P.AllowDuplicateIP = true
	c.P2P.SendRate = 1 << 30
	c.P2P.RecvRate = 1 << 30
	c.P2P.MaxPacketMsgPayloadSize = 64 << 10
	c.P2P.FlushThrottleTimeout = 0

	c.Mempool.Size = 100_000
	c.Mempool.CacheSize = 100_000
	c.Mempool.Recheck = false
	c.Mempool.Broadcast = gossip

	c.Consensus.TimeoutCommit = 0
	c.Consensus.SkipTimeoutCommit = true
	c.Consensus.PeerGossipSleepDuration = time.Millisecond
	return c
}

func start(c *config.Config, index, validators int, app *application) (*node.Node, error) {
	if err := c.ValidateBasic(); err != nil {
		return nil, err
	}
	config.EnsureRoot(c.RootDir)
	signer := privval.NewFilePV(key("validator", index), c.PrivValidatorKeyFile(), c.PrivValidatorStateFile())
	signer.Save()
	validator, err := node.NewNode(
		c,
		signer,
		&p2p.NodeKey{PrivKey: key("node", index)},
		proxy.NewLocalClientCreator(app),
		func() (*types.GenesisDoc, error) { return genesis(validators) },
		config.DefaultDBProvider,
		node.DefaultMetricsProvider(c.Instrumentation),
		log.NewFilter(log.NewTMLogger(log.NewSyncWriter(os.Stderr)), log.AllowError()),
	)
	if err != nil {
		return nil, err
	}
	return validator, validator.Start()
}

func genesis(validators int) (*types.GenesisDoc, error) {
	doc := &types.GenesisDoc{ChainID: "bench", GenesisTime: time.Unix(1, 0).UTC()}
	for index := range validators {
		doc.Validators = append(doc.Validators, types.GenesisValidator{PubKey: key("validator", index).PubKey(), Power: 1})
	}
	return doc, doc.ValidateAndComplete()
}

// connect dials the earlier validators, and waits until all peers are connected and consensus runs. The setting
// persistent_peers would add a random delay of up to 3 s to each start.
func connect(validator *node.Node, earlierPorts []string, peers int) {
	for index, port := range earlierPorts {
		id := p2p.PubKeyToID(key("node", index).PubKey())
		address, err := p2p.NewNetAddressString(p2p.IDAddressString(id, loopback(port)))
		if err != nil {
			panic(err) // run has checked the port
		}
		for validator.Switch().DialPeerWithAddress(address) != nil {
			time.Sleep(pollInterval)
		}
	}
	for validator.Switch().Peers().Size() < peers || validator.ConsensusReactor().WaitSync() {
		time.Sleep(pollInterval)
	}
}

func key(purpose string, index int) ed25519.PrivKey {
	return ed25519.GenPrivKeyFromSecret(fmt.Appendf(nil, "%s %d", purpose, index))
}

func loopback(port string) string {
	return net.JoinHostPort("127.0.0.1", port)
}

func moduleVersion() string {
	if info, ok := debug.ReadBuildInfo(); ok {
		for _, module := range info.Deps {
			if module.Path == "github.com/cometbft/cometbft" {
				return module.Version
			}
		}
	}
	return "unknown"
}
