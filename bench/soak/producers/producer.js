// Publishes what it reads, as Producer.java does. KAFKAJS is the directory of the package kafkajs.

const { Kafka, logLevel, Partitioners } = require(process.env.KAFKAJS)
const readline = require('node:readline')

async function main() {
  const kafka = new Kafka({ brokers: process.argv[2].split(','), logLevel: logLevel.ERROR })
  const producer = kafka.producer({ createPartitioner: Partitioners.DefaultPartitioner })
  await producer.connect()
  const lines = readline.createInterface({ input: process.stdin }) // lines that come before the loop would be lost
  for await (const line of lines) {
    const [topic, key, value, headers] = line.split(' ')
    const pairs = headers.split(',').map((header) => {
      const end = header.indexOf(':')
      return [header.slice(0, end), Buffer.from(header.slice(end + 1), 'base64')]
    })
    const message = { key: Buffer.from(key, 'base64'), value: Buffer.from(value, 'base64') }
    await producer.send({ topic, messages: [{ ...message, headers: Object.fromEntries(pairs) }] })
  }
  await producer.disconnect()
}

main().catch((error) => {
  console.error(error)
  process.exit(1)
})
