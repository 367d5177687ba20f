// The Go pools. See `Client` in test-pools for the protocol.
package main

import (
	"bufio"
	"context"
	"database/sql"
	"fmt"
	"log"
	"os"

	_ "github.com/go-sql-driver/mysql"
	"github.com/jackc/pgx/v5/pgxpool"
)

func openPool(name, port, token string) (func(string) (any, error), error) {
	if name == "pgxpool" {
		ctx := context.Background()
		pool, err := pgxpool.New(ctx, "postgres://app:"+token+"@127.0.0.1:"+port+"/app")
		return func(statement string) (any, error) { return pool.Exec(ctx, statement) }, err
	}
	pool, err := sql.Open("mysql", "app:"+token+"@tcp(127.0.0.1:"+port+")/app?tls=skip-verify")
	return func(statement string) (any, error) { return pool.Exec(statement) }, err
}

func main() {
	execute, err := openPool(os.Args[1], os.Args[2], os.Args[3])
	if err != nil {
		log.Fatal(err)
	}
	for input := bufio.NewScanner(os.Stdin); input.Scan(); {
		if _, err := execute(input.Text()); err != nil {
			fmt.Printf("%q\n", err)
		} else {
			fmt.Println("ok")
		}
	}
}
