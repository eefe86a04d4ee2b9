// Calls and queries through a gateway that the client does not trust.

package lockstep

import (
	"bytes"
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"net/http"
	"regexp"
	"strconv"

	"lockstep.dev/client/lockstep/receipt"
)

// sendVerified takes the result from the receipt alone. The rest of a response cannot even show that the gateway has
// not executed the call.
func (c *Client) sendVerified(ctx context.Context, a attempt, r *request) ([]byte, *failure) {
	epoch := c.verifier.Epoch()
	body, f := c.send(ctx, a, r)
	if f != nil && !f.isRecorded() {
		f.MayHaveExecuted = f.MayHaveExecuted || f.status != 0
		return nil, f
	}
	var response struct{ Receipt json.RawMessage }
	if json.Unmarshal(body, &response) != nil || response.Receipt == nil {
		return nil, &failure{cause: errors.New("the response has no receipt"), MayHaveExecuted: true}
	}
	proven, err := c.verifier.Verify(response.Receipt)
	if err == nil {
		err = r.checkAnsweredBy(proven, epoch)
	}
	if err != nil {
		return nil, &failure{cause: err, MayHaveExecuted: true}
	}
	if r.receipt != nil {
		*r.receipt = response.Receipt
	}
	if proven.Failure != 0 {
		status, detail := splitRejection(proven.Failure.String(), proven.Reply)
		return nil, &failure{
			status:       http.StatusUnprocessableEntity,
			isReplayed:   f != nil && f.isReplayed,
			Code:         proven.Failure.String(),
			BinaryDetail: detail,
			ChosenStatus: status,
		}
	}
	return proven.Reply, nil
}

// The form in which a receipt has a rejection with a status.
var withStatus = regexp.MustCompile(`(?s)^\{"lockstep\.status":(4\d\d),"body":(.*)\}$`)

// splitRejection returns the status and the body of a rejection, or else 0 and the whole detail.
func splitRejection(code string, detail []byte) (int, []byte) {
	parts := withStatus.FindSubmatch(detail)
	if code != "rejected" || parts == nil || !json.Valid(parts[2]) {
		return 0, detail
	}
	status, _ := strconv.Atoi(string(parts[1]))
	return status, parts[2]
}

// checkAnsweredBy binds a receipt to the request, which was sent in this epoch or later.
func (r *request) checkAnsweredBy(proven *receipt.Proven, epoch uint64) error {
	if proven.Query == r.isCall || proven.Key != r.key || !bytes.Equal(proven.Body, r.body) {
		return fmt.Errorf("%w: it answers another request", receipt.ErrInvalid)
	}
	if proven.Epoch < epoch {
		return fmt.Errorf("%w: its epoch had ended before the request", receipt.ErrInvalid)
	}
	return nil
}
