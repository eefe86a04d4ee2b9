// Command put writes values to a key through a session, each exactly once, even while replicas fail.
//
//	go run . HOST:PORT[,HOST:PORT...] KEY VALUE...
package main

import (
	"context"
	"crypto/rand"
	"encoding/binary"
	"fmt"
	"log"
	"os"
	"strings"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/credentials/insecure"
	"google.golang.org/grpc/status"

	pb "example.com/put/lockstep/v1"
)

const tagPut, tagWritten = 1, 1

// A session executes one request at a time. After an error, the outcome is unknown: open a new session.
type session struct {
	replicas []pb.ClientClient
	current  int
	id       *pb.SessionId
	sequence uint64
}

func open(addresses []string) (*session, error) {
	s := &session{}
	for _, address := range addresses {
		connection, err := grpc.NewClient(address, grpc.WithTransportCredentials(insecure.NewCredentials()))
		if err != nil {
			return nil, err
		}
		s.replicas = append(s.replicas, pb.NewClientClient(connection))
	}
	nonce := make([]byte, 16)
	rand.Read(nonce)
	response, err := s.call(&pb.Request{Operation: &pb.Request_OpenSession{OpenSession: &pb.OpenSession{Nonce: nonce}}})
	s.id = response.GetSessionOpened()
	return s, err
}

// call sends the same request to one replica after another until it is answered.
func (s *session) call(request *pb.Request) (*pb.Response, error) {
	deadline := time.Now().Add(30 * time.Second)
	for {
		ctx, cancel := context.WithTimeout(context.Background(), 2*time.Second)
		response, err := s.replicas[s.current].Call(ctx, request)
		cancel()
		switch status.Code(err) {
		case codes.OK, codes.InvalidArgument, codes.FailedPrecondition, codes.OutOfRange, codes.Unimplemented:
			return response, err
		}
		if time.Now().After(deadline) {
			return nil, err
		}
		s.current = (s.current + 1) % len(s.replicas)
		time.Sleep(100 * time.Millisecond)
	}
}

func (s *session) execute(body []byte) ([]byte, error) {
	s.sequence++
	execute := &pb.Execute{Session: s.id, Sequence: s.sequence, Acknowledged: s.sequence - 1, Body: body}
	response, err := s.call(&pb.Request{Operation: &pb.Request_Execute{Execute: execute}})
	if err != nil {
		return nil, err
	}
	if _, ok := response.Result.(*pb.Response_Reply); !ok {
		return nil, fmt.Errorf("the request has no reply: %v", response)
	}
	return response.GetReply(), nil
}

func (s *session) close() error {
	_, err := s.call(&pb.Request{Operation: &pb.Request_CloseSession{CloseSession: &pb.CloseSession{Session: s.id}}})
	return err
}

func appendString(body []byte, data string) []byte {
	return append(binary.LittleEndian.AppendUint32(body, uint32(len(data))), data...)
}

// put writes a key and returns its new version.
func (s *session) put(key, value string) (uint64, error) {
	reply, err := s.execute(appendString(appendString([]byte{tagPut}, key), value))
	if err != nil {
		return 0, err
	}
	if len(reply) != 9 || reply[0] != tagWritten {
		return 0, fmt.Errorf("the key was not written; the reply is %x", reply)
	}
	return binary.LittleEndian.Uint64(reply[1:]), nil
}

func main() {
	if len(os.Args) < 4 {
		log.Fatal("usage: put HOST:PORT[,HOST:PORT...] KEY VALUE...")
	}
	s, err := open(strings.Split(os.Args[1], ","))
	if err != nil {
		log.Fatal(err)
	}
	for _, value := range os.Args[3:] {
		version, err := s.put(os.Args[2], value)
		if err != nil {
			log.Fatal(err)
		}
		fmt.Println("version", version)
	}
	if err := s.close(); err != nil {
		log.Fatal(err)
	}
}
