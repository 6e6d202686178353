// Tests the libraries that Grafana links, pgx and arrow-go, against a running server.
// tests/python/clients/test_go_and_java.py starts the server and runs this program.
//
// Usage: go run . pgx|arrow-go HTTP_PORT PG_PORT TOKEN
package main

import (
	"context"
	"fmt"
	"log"
	"os"
	"reflect"
	"strings"
	"time"

	"github.com/apache/arrow-go/v18/arrow"
	"github.com/apache/arrow-go/v18/arrow/array"
	"github.com/apache/arrow-go/v18/arrow/flight"
	"github.com/apache/arrow-go/v18/arrow/flight/flightsql"
	"github.com/apache/arrow-go/v18/arrow/memory"
	"github.com/jackc/pgx/v5"
	"google.golang.org/grpc"
	"google.golang.org/grpc/credentials/insecure"
	"google.golang.org/grpc/metadata"
)

var start = time.Date(2026, 1, 1, 0, 0, 0, 0, time.UTC)

func main() {
	log.SetFlags(log.Lshortfile)
	client, httpPort, pgPort, token := os.Args[1], os.Args[2], os.Args[3], os.Args[4]
	switch client {
	case "pgx":
		modes := []string{"cache_statement", "cache_describe", "describe_exec", "exec", "simple_protocol"}
		for _, mode := range modes {
			testPgx(fmt.Sprintf("postgresql://any:%s@127.0.0.1:%s/home?default_query_exec_mode=%s", token, pgPort, mode))
		}
	case "arrow-go":
		testArrowGo("127.0.0.1:"+httpPort, token)
	default:
		log.Fatalf("unknown client %s", client)
	}
}

func check(err error) {
	if err != nil {
		log.Panic(err)
	}
}

func must[T any](value T, err error) T {
	check(err)
	return value
}

func expect(actual, expected any) {
	if !reflect.DeepEqual(actual, expected) {
		log.Panicf("got %v, expected %v", actual, expected)
	}
}

func testPgx(url string) {
	ctx := context.Background()
	conn := must(pgx.Connect(ctx, url))
	defer conn.Close(ctx)

	// Grafana pings, and sends several statements in one simple query.
	check(conn.Ping(ctx))
	results := must(conn.PgConn().Exec(ctx, "SELECT 1; SELECT v FROM m WHERE h = 'b'").ReadAll())
	expect(string(results[1].Rows[0][0]), "88")

	// The second execution uses the driver's cache.
	for range 2 {
		var at time.Time
		var v float64
		var n int64
		var ok *bool
		sql := "SELECT time, v, n, ok FROM m WHERE h = $1 AND time > $2 LIMIT 5"
		check(conn.QueryRow(ctx, sql, "a", start).Scan(&at, &v, &n, &ok))
		expect([]any{at.Sub(start), v, n, ok == nil}, []any{time.Minute, 2.5, int64(2), true})
	}

	var count int64
	check(conn.QueryRow(ctx, "SELECT count(*) FROM m WHERE n = ANY($1)", []int64{2, 3, 4}).Scan(&count))
	expect(count, int64(2))

	batch := &pgx.Batch{}
	counts := make([]int64, 2)
	for i, device := range []string{"a", "b"} {
		batch.Queue("SELECT count(*) FROM m WHERE h = $1", device).QueryRow(func(row pgx.Row) error {
			return row.Scan(&counts[i])
		})
	}
	check(conn.SendBatch(ctx, batch).Close())
	expect(counts, []int64{2, 1})

	_, err := conn.Exec(ctx, "SELECT * FROM missing WHERE h = $1", "a")
	expect(err != nil, true)
	check(conn.Ping(ctx))
}

func testArrowGo(address, token string) {
	ctx := metadata.AppendToOutgoingContext(context.Background(), "database", "home", "authorization", "Bearer "+token)
	client := must(flightsql.NewClient(address, nil, nil, grpc.WithTransportCredentials(insecure.NewCredentials())))
	defer client.Close()

	// fetch returns the schema of a result and the text of one of its columns.
	fetch := func(info *flight.FlightInfo, column int) (*arrow.Schema, []string) {
		expect(len(info.Endpoint), 1)
		reader := must(client.DoGet(ctx, info.Endpoint[0].Ticket))
		defer reader.Release()
		var values []string
		for reader.Next() {
			cells := reader.RecordBatch().Column(column)
			for row := range cells.Len() {
				values = append(values, strings.Clone(cells.ValueStr(row)))
			}
		}
		check(reader.Err())
		return reader.Schema(), values
	}

	schema, values := fetch(must(client.Execute(ctx, "SELECT time, h FROM iox.m ORDER BY h")), 1)
	expect(schema.Field(0).Type.(*arrow.TimestampType).Unit, arrow.Nanosecond)
	expect(schema.Field(1).Type.ID(), arrow.STRING)
	expect(values, []string{"a", "a", "b"})

	iox := "iox"
	_, values = fetch(must(client.GetTables(ctx, &flightsql.GetTablesOpts{DbSchemaFilterPattern: &iox})), 2)
	expect(values, []string{"Mixed Case", "m"})

	statement := must(client.Prepare(ctx, "SELECT n FROM m WHERE h = $1 ORDER BY time"))
	for device, expected := range map[string][]string{"a": {"-1", "2"}, "b": {"3"}} {
		builder := array.NewRecordBuilder(memory.DefaultAllocator, statement.ParameterSchema())
		builder.Field(0).(*array.StringBuilder).Append(device)
		statement.SetParameters(builder.NewRecordBatch())
		_, values = fetch(must(statement.Execute(ctx)), 0)
		expect(values, expected)
	}
	check(statement.Close(ctx))
}
