package provider

import (
	"context"
	"crypto/rand"
	"crypto/tls"
	"crypto/x509"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"net/http"
	"os"
	"strings"
	"time"

	"github.com/hashicorp/go-retryablehttp"
	"github.com/hashicorp/terraform-plugin-framework/diag"

	"terraform-provider-warren/internal/api"
)

const (
	// Longer than the gateway's own deadline, so that its error arrives.
	requestTimeout   = 40 * time.Second
	maxRetries       = 3
	maxResponseBytes = 32 << 20
	jsonType         = "application/json"
)

// object is a decoded JSON object.
type object = map[string]any

// dryRunKey marks a context whose requests only ask whether they would succeed.
type dryRunKey struct{}

// apiError is an error response of the gateway (RFC 9457).
type apiError struct{ api.Problem }

func (e *apiError) Error() string { return e.Detail }

// errGone means that an object no longer exists, or can no longer be used.
var errGone = errors.New("the object does not exist")

// Is counts only the gateway's own answer as errGone. A 404 from a proxy or a wrong URL says nothing about an object.
func (e *apiError) Is(target error) bool {
	return target == errGone && e.Status == http.StatusNotFound && e.Reason != "unknown_path"
}

func newClient(url, token, caFile string) (*api.Client, error) {
	if !strings.HasPrefix(url, "https://") {
		return nil, errors.New("the gateway's https:// URL is required; set `url` or WARREN_API")
	}
	if file, ok := strings.CutPrefix(token, "@"); ok {
		text, err := os.ReadFile(file)
		if err != nil {
			return nil, fmt.Errorf("failed to read the token: %w", err)
		}
		token = string(text)
	}
	if token = strings.TrimSpace(token); token == "" {
		return nil, errors.New("a token is required; set `token` or WARREN_TOKEN")
	}
	roots, err := loadRoots(caFile)
	if err != nil {
		return nil, err
	}
	transport := http.DefaultTransport.(*http.Transport).Clone()
	transport.TLSClientConfig = &tls.Config{RootCAs: roots}
	retrying := retryablehttp.NewClient()
	retrying.HTTPClient = &http.Client{Transport: transport, Timeout: requestTimeout}
	retrying.RetryMax = maxRetries
	retrying.Logger = nil
	retrying.ErrorHandler = retryablehttp.PassthroughErrorHandler

	addHeaders := func(ctx context.Context, request *http.Request) error {
		request.Header.Set("Authorization", "Bearer "+token)
		if ctx.Value(dryRunKey{}) != nil {
			query := request.URL.Query()
			query.Set("dry_run", "true")
			request.URL.RawQuery = query.Encode()
			return nil
		}
		// A retry must not create a second credential, whose token nobody would know.
		if request.Method != http.MethodGet {
			request.Header.Set("Idempotency-Key", rand.Text())
		}
		return nil
	}
	return api.NewClient(url, api.WithHTTPClient(retrying.StandardClient()), api.WithRequestEditorFn(addHeaders))
}

func loadRoots(caFile string) (*x509.CertPool, error) {
	roots, err := x509.SystemCertPool()
	if err != nil {
		roots = x509.NewCertPool()
	}
	if caFile == "" {
		return roots, nil
	}
	pem, err := os.ReadFile(caFile)
	if err != nil {
		return nil, fmt.Errorf("failed to read the CA file: %w", err)
	}
	if !roots.AppendCertsFromPEM(pem) {
		return nil, fmt.Errorf("%s has no PEM certificate", caFile)
	}
	return roots, nil
}

// call is one operation of Terraform on one object.
type call struct {
	*api.Client
	ctx         context.Context
	diagnostics *diag.Diagnostics
}

// decode returns the body of a successful response, and reports the gateway's warning.
func (c call) decode(response *http.Response, err error) (object, error) {
	if err != nil {
		return nil, err
	}
	defer response.Body.Close()
	if warning := response.Header.Get("Warren-Warning"); warning != "" {
		c.diagnostics.AddWarning("Warning from the gateway", warning)
	}
	decoder := json.NewDecoder(io.LimitReader(response.Body, maxResponseBytes))
	if response.StatusCode >= http.StatusMultipleChoices {
		var problem apiError
		if decoder.Decode(&problem.Problem) != nil || problem.Reason == "" {
			return nil, fmt.Errorf("%s returned HTTP %s", response.Request.URL.Host, response.Status)
		}
		return nil, &problem
	}
	body := object{}
	if response.StatusCode == http.StatusNoContent {
		return body, nil
	}
	return body, decoder.Decode(&body)
}
