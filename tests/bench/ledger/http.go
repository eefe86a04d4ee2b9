package main

import (
	"bufio"
	"encoding/json"
	"fmt"
	"io"
	"net"
	"net/http"
	"time"
)

const transferPath, balancePath = "/v1/call/transfer", "/v1/query/balance"

// An httpClient is one HTTP/1.1 connection. It avoids http.Client, whose goroutines take CPU time from the servers.
type httpClient struct {
	host       string
	connection net.Conn
	reader     *bufio.Reader
	buffer     []byte
}

func dial(host string) (*httpClient, error) {
	connection, err := net.Dial("tcp", host)
	return &httpClient{host: host, connection: connection, reader: bufio.NewReader(connection)}, err
}

func (c *httpClient) close() { c.connection.Close() }

func (c *httpClient) transfer(t transfer) error {
	var reply struct{ ID string }
	err := c.exchange(transferPath, "Idempotency-Key: "+t.ID+"\r\n", t, &reply)
	if err == nil && reply.ID != t.ID {
		return fmt.Errorf("transfer %s got the reply of %q", t.ID, reply.ID)
	}
	return err
}

type balanceRequest struct {
	Account int `json:"account"`
}

func (c *httpClient) balance(account int) (int64, error) {
	var reply struct{ Balance int64 }
	err := c.exchange(balancePath, "", balanceRequest{account}, &reply)
	return reply.Balance, err
}

// request returns as soon as the headers of the response have arrived.
func (c *httpClient) request(path, headers string, request any) (*http.Response, error) {
	method, body := "GET", []byte(nil)
	if request != nil {
		method, body = "POST", must(json.Marshal(request))
	}
	c.buffer = fmt.Appendf(c.buffer[:0], "%s %s HTTP/1.1\r\nHost: %s\r\nAccept: application/json\r\n"+
		"Content-Type: application/json\r\nContent-Length: %d\r\n%s\r\n%s", method, path, c.host, len(body), headers, body)
	c.connection.SetDeadline(time.Now().Add(requestTimeout))
	if _, err := c.connection.Write(c.buffer); err != nil {
		return nil, err
	}
	return http.ReadResponse(c.reader, nil)
}

func (c *httpClient) exchange(path, headers string, request, reply any) error {
	response, err := c.request(path, headers, request)
	if err != nil {
		return err
	}
	body, err := io.ReadAll(response.Body)
	if err != nil {
		return err
	}
	if response.StatusCode/100 != 2 {
		return fmt.Errorf("%s: %s: %s", path, response.Status, body)
	}
	return json.Unmarshal(body, reply)
}

type object = map[string]any

// call makes one request on a new connection.
func call(host, path string, request, reply any) error {
	c, err := dial(host)
	if err != nil {
		return err
	}
	defer c.close()
	return c.exchange(path, "", request, reply)
}
