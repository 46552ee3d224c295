// Produces amounts, or consumes as many totals and prints them, for tests/framework/kafka/test_kafka_clients.py.
// sarama with Avro uses hamba's client of a schema registry, and the others that of franz-go. All have their defaults.
package main

import (
	"context"
	"encoding/json"
	"os"
	"path/filepath"

	"github.com/IBM/sarama"
	"github.com/bufbuild/protocompile"
	"github.com/hamba/avro/v2"
	hamba "github.com/hamba/avro/v2/registry"
	"github.com/twmb/franz-go/pkg/kgo"
	"github.com/twmb/franz-go/pkg/sr"
	"google.golang.org/protobuf/encoding/protojson"
	"google.golang.org/protobuf/proto"
	"google.golang.org/protobuf/types/dynamicpb"
)

type Amount struct {
	Customer string `json:"customer" avro:"customer"`
	Cents    int64  `json:"cents" avro:"cents"`
	Address  struct {
		City    string `json:"city" avro:"city"`
		Country string `json:"country" avro:"country"`
	} `json:"address" avro:"address"`
}

var job struct {
	Role, Client, Format, Bootstrap, Registry, Token, Schemas, Input, Output string
	Amounts                                                                  []Amount
}

var ctx = context.Background()
var header sr.ConfluentHeader

func check(err error) {
	if err != nil {
		panic(err)
	}
}

func must[T any](value T, err error) T {
	check(err)
	return value
}

// Registry is what both clients of a schema registry do. The texts of a schema end with its own.
type Registry interface {
	register(subject, text string, references ...sr.SchemaReference) int
	fetchTexts(id int) []string
}

type franzRegistry struct{ *sr.Client }

func (client franzRegistry) register(subject, text string, references ...sr.SchemaReference) int {
	schema := sr.Schema{Schema: text, References: references}
	if job.Format == "protobuf" {
		schema.Type = sr.TypeProtobuf
	}
	return must(client.CreateSchema(ctx, subject, schema)).ID
}

func (client franzRegistry) fetchTexts(id int) (texts []string) {
	schema := must(client.SchemaByID(ctx, id))
	for _, reference := range schema.References {
		texts = append(texts, client.fetchTexts(must(client.SchemaByVersion(ctx, reference.Subject, reference.Version)).ID)...)
	}
	return append(texts, schema.Schema)
}

type hambaRegistry struct{ *hamba.Client }

func (client hambaRegistry) register(subject, text string, references ...sr.SchemaReference) int {
	var converted []hamba.SchemaReference
	for _, reference := range references {
		converted = append(converted, hamba.SchemaReference(reference))
	}
	id, _, err := client.CreateSchema(ctx, subject, text, converted...)
	check(err)
	return id
}

// This client follows no references. It finds a name among the schemas that it has parsed before.
func (client hambaRegistry) fetchTexts(id int) []string {
	must(client.GetSchemaByVersion(ctx, "country", 1))
	must(client.GetSchemaByVersion(ctx, "address", 1))
	return []string{must(client.GetSchema(ctx, id)).String()}
}

func connectRegistry() Registry {
	if job.Client == "sarama" && job.Format == "avro" {
		return hambaRegistry{must(hamba.NewClient(job.Registry, hamba.WithBasicAuth("anyone", job.Token)))}
	}
	return franzRegistry{must(sr.NewClient(sr.URLs(job.Registry), sr.BasicAuth("anyone", job.Token)))}
}

func registerAmount(registry Registry, subject string) int {
	read := func(name string) string { return string(must(os.ReadFile(filepath.Join(job.Schemas, name)))) }
	if job.Format == "protobuf" {
		return registry.register(subject, read("amount.proto"))
	}
	registry.register("country", read("country.avsc"))
	registry.register("address", read("address.avsc"), sr.SchemaReference{Name: "geo.Country", Subject: "country", Version: 1})
	return registry.register(subject, read("amount.avsc"), sr.SchemaReference{Name: "geo.Address", Subject: "address", Version: 1})
}

func parseAvro(texts []string) (schema avro.Schema) {
	var cache avro.SchemaCache
	for _, text := range texts {
		schema = must(avro.ParseWithCache(text, "", &cache))
	}
	return schema
}

func newMessage(texts []string) *dynamicpb.Message {
	sources := protocompile.SourceAccessorFromMap(map[string]string{"amount.proto": texts[0]})
	compiler := protocompile.Compiler{Resolver: &protocompile.SourceResolver{Accessor: sources}}
	return dynamicpb.NewMessage(must(compiler.Compile(ctx, "amount.proto"))[0].Messages().Get(0))
}

func encodeAll() (values [][]byte) {
	var id int
	var texts []string
	if job.Format != "json" {
		registry := connectRegistry()
		registerAmount(registry, job.Output+"-value")
		id = registerAmount(registry, job.Input+"-value")
		texts = registry.fetchTexts(id)
	}
	for _, amount := range job.Amounts {
		value := must(json.Marshal(amount))
		switch job.Format {
		case "avro":
			value = append(must(header.AppendEncode(nil, id, nil)), must(avro.Marshal(parseAvro(texts), amount))...)
		case "protobuf":
			message := newMessage(texts)
			check(protojson.Unmarshal(value, message))
			value = append(must(header.AppendEncode(nil, id, []int{0})), must(proto.Marshal(message))...)
		}
		values = append(values, value)
	}
	return values
}

func decode(registry Registry, value []byte) (total any) {
	if job.Format == "json" {
		return json.RawMessage(value)
	}
	id, body, err := header.DecodeID(value)
	check(err)
	if job.Format == "avro" {
		check(avro.Unmarshal(parseAvro(registry.fetchTexts(id)), body, &total))
		return total
	}
	_, body, err = header.DecodeIndex(body, 1)
	check(err)
	message := newMessage(registry.fetchTexts(id))
	check(proto.Unmarshal(body, message))
	return json.RawMessage(must(protojson.Marshal(message)))
}

func produce(values [][]byte) {
	if job.Client == "franz-go" {
		client := must(kgo.NewClient(kgo.SeedBrokers(job.Bootstrap)))
		for index, value := range values {
			record := kgo.Record{Topic: job.Input, Key: []byte(job.Amounts[index].Customer), Value: value}
			check(client.ProduceSync(ctx, &record).FirstErr())
		}
		return
	}
	producer := must(sarama.NewSyncProducer([]string{job.Bootstrap}, nil))
	for index, value := range values {
		key := sarama.StringEncoder(job.Amounts[index].Customer)
		_, _, err := producer.SendMessage(&sarama.ProducerMessage{Topic: job.Input, Key: key, Value: sarama.ByteEncoder(value)})
		check(err)
	}
}

func consume(values chan<- []byte) {
	if job.Client == "franz-go" {
		client := must(kgo.NewClient(kgo.SeedBrokers(job.Bootstrap), kgo.ConsumeTopics(job.Output)))
		for {
			fetches := client.PollFetches(ctx)
			check(fetches.Err())
			fetches.EachRecord(func(record *kgo.Record) { values <- record.Value })
		}
	}
	consumer := must(sarama.NewConsumer([]string{job.Bootstrap}, nil))
	for _, partition := range must(consumer.Partitions(job.Output)) {
		go func() {
			for message := range must(consumer.ConsumePartition(job.Output, partition, sarama.OffsetOldest)).Messages() {
				values <- message.Value
			}
		}()
	}
}

func main() {
	check(json.NewDecoder(os.Stdin).Decode(&job))
	if job.Role == "produce" {
		produce(encodeAll())
		return
	}
	values := make(chan []byte)
	go consume(values)
	registry := connectRegistry()
	var totals []any
	for range job.Amounts {
		totals = append(totals, decode(registry, <-values))
	}
	check(json.NewEncoder(os.Stdout).Encode(totals))
}
