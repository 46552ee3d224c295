// Does with kafkajs and its client of a schema registry what ../go/main.go does. Both have their default settings.
import { readFileSync } from 'node:fs'
import { createRequire } from 'node:module'

const require = createRequire(`${process.env.NODE_MODULES}/`)
const { Kafka, logLevel } = require('kafkajs')
const { SchemaRegistry, SchemaType } = require('@kafkajs/confluent-schema-registry')

const job = JSON.parse(readFileSync(0, 'utf8'))
const kafka = new Kafka({ brokers: [job.bootstrap], logLevel: logLevel.NOTHING })
const connect = () => new SchemaRegistry({ host: job.registry, auth: { username: 'anyone', password: job.token } })

async function register(registry, subject) {
  const add = (type, file, subject, references) =>
    registry.register({ type, schema: readFileSync(`${job.schemas}/${file}`, 'utf8'), references }, { subject })
  if (job.format === 'protobuf') return add(SchemaType.PROTOBUF, 'amount.proto', subject)
  await add(SchemaType.AVRO, 'country.avsc', 'country')
  await add(SchemaType.AVRO, 'address.avsc', 'address', [{ name: 'geo.Country', subject: 'country', version: 1 }])
  return add(SchemaType.AVRO, 'amount.avsc', subject, [{ name: 'geo.Address', subject: 'address', version: 1 }])
}

async function produce() {
  let encode = JSON.stringify
  if (job.format !== 'json') {
    const registry = connect()
    await register(registry, `${job.output}-value`)
    const { id } = await register(registry, `${job.input}-value`)
    encode = (amount) => registry.encode(id, amount)
  }
  const messages = []
  for (const amount of job.amounts) messages.push({ key: amount.customer, value: await encode(amount) })
  const producer = kafka.producer()
  await producer.connect()
  await producer.send({ topic: job.input, messages })
  await producer.disconnect()
}

async function consume() {
  const registry = connect()
  const decode = job.format === 'json' ? JSON.parse : (value) => registry.decode(value)
  const consumer = kafka.consumer({ groupId: job.output })
  await consumer.subscribe({ topic: job.output, fromBeginning: true })
  const totals = []
  const eachMessage = async ({ message }) => {
    const { customer, cents, address } = await decode(message.value)
    totals.push({ customer, cents: Number(cents), address: { city: address.city, country: address.country } })
    if (totals.length === job.amounts.length) process.stdout.write(JSON.stringify(totals), () => process.exit(0))
  }
  const fail = (error) => {
    console.error(error)
    process.exit(1)
  }
  await consumer.run({ eachMessage: (payload) => eachMessage(payload).catch(fail) })
}

await (job.role === 'produce' ? produce() : consume())
