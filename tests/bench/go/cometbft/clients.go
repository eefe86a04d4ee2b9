// The port for the load generator. It replaces CometBFT's JSON-RPC server, whose CPU time would lower the throughput.
//
// Requests and responses are lines. A connection may have one request in flight for each key.
//
//	KEY=VALUE   writes; the response "KEY=" follows when this validator has committed the transaction
//	KEY         reads; the response is "KEY=VALUE", with an empty value for a missing key
//
// Any error ends the process, and so fails the measurement.

package main

import (
	"bufio"
	"bytes"
	"context"
	"fmt"
	"net"
	"sync"

	"github.com/cometbft/cometbft/abci/example/kvstore"
	abci "github.com/cometbft/cometbft/abci/types"
	"github.com/cometbft/cometbft/mempool"
	"github.com/cometbft/cometbft/proxy"
)

// application is the example kvstore, and responds to the clients of committed transactions.
type application struct {
	*kvstore.Application
	block [][]byte

	mutex   sync.Mutex
	waiting map[string]*bufio.Writer // by transaction; the mutex also guards the writers
}

func newApplication() *application {
	return &application{Application: kvstore.NewInMemoryApplication(), waiting: map[string]*bufio.Writer{}}
}

// FinalizeBlock drops the example's events, which CometBFT would store and publish. Lockstep's puts have none.
func (a *application) FinalizeBlock(
	ctx context.Context, request *abci.RequestFinalizeBlock,
) (*abci.ResponseFinalizeBlock, error) {
	a.block = request.Txs
	response, err := a.Application.FinalizeBlock(ctx, request)
	for _, result := range response.GetTxResults() {
		result.Events = nil
	}
	return response, err
}

// Commit runs after CometBFT has synced the block. This is the earliest time for a response.
func (a *application) Commit(ctx context.Context, request *abci.RequestCommit) (*abci.ResponseCommit, error) {
	response, err := a.Application.Commit(ctx, request)
	if err != nil {
		return nil, err
	}
	a.mutex.Lock()
	defer a.mutex.Unlock()
	clients := map[*bufio.Writer]bool{}
	for _, tx := range a.block {
		if client, ok := a.waiting[string(tx)]; ok {
			delete(a.waiting, string(tx))
			key, _, _ := bytes.Cut(tx, []byte("="))
			respond(client, key, nil)
			clients[client] = true
		}
	}
	for client := range clients {
		_ = client.Flush() // it fails only if the client has left
	}
	return response, nil
}

func respond(client *bufio.Writer, key, value []byte) {
	_, _ = fmt.Fprintf(client, "%s=%s\n", key, value) // it fails only if the client has left
}

// serve handles clients until the first error.
func serve(listener net.Listener, pool mempool.Mempool, queries proxy.AppConnQuery, app *application) error {
	failed := make(chan error)
	go func() {
		for {
			connection, err := listener.Accept()
			if err != nil {
				failed <- err
				return
			}
			go func() {
				defer connection.Close()
				if err := handle(connection, pool, queries, app); err != nil {
					failed <- err
				}
			}()
		}
	}()
	return <-failed
}

func handle(connection net.Conn, pool mempool.Mempool, queries proxy.AppConnQuery, app *application) error {
	client := bufio.NewWriterSize(connection, 64<<10)
	lines := bufio.NewScanner(bufio.NewReaderSize(connection, 64<<10))
	for lines.Scan() {
		line := bytes.Clone(lines.Bytes())
		var err error
		if bytes.ContainsRune(line, '=') {
			err = app.write(pool, client, line)
		} else {
			err = app.read(queries, client, line)
		}
		if err != nil {
			return err
		}
	}
	return nil
}

func (a *application) write(pool mempool.Mempool, client *bufio.Writer, tx []byte) error {
	a.mutex.Lock()
	a.waiting[string(tx)] = client
	a.mutex.Unlock()
	// An in-process application runs the callback before CheckTx returns.
	code := abci.CodeTypeOK
	if err := pool.CheckTx(tx, func(result *abci.ResponseCheckTx) { code = result.Code }, mempool.TxInfo{}); err != nil {
		return fmt.Errorf("the mempool refused a transaction: %w", err)
	}
	if code != abci.CodeTypeOK {
		return fmt.Errorf("the kvstore refused a transaction with code %d", code)
	}
	return nil
}

func (a *application) read(queries proxy.AppConnQuery, client *bufio.Writer, key []byte) error {
	response, err := queries.Query(context.Background(), &abci.RequestQuery{Data: key})
	if err != nil {
		return fmt.Errorf("query failed: %w", err)
	}
	a.mutex.Lock()
	defer a.mutex.Unlock()
	respond(client, key, response.Value)
	_ = client.Flush() // it fails only if the client has left
	return nil
}
