// What the JavaScript SDK is asked for, with no setting in code; prints one JSON object.
import { createRequire } from "node:module";

const { KMS } = createRequire(`${process.env.MODULES}/`)("@aws-sdk/client-kms");
const kms = new KMS({ maxAttempts: 1 });
const [KeyId] = process.argv.slice(2);
const EncryptionContext = { topic: "payments" };
const text = (bytes) => Buffer.from(bytes).toString();
const failure = async (call) => call.then(() => null, (error) => ({ name: error.name, message: error.message, status: error.$metadata?.httpStatusCode }));

const sealed = await kms.encrypt({ KeyId, Plaintext: Buffer.from("hello"), EncryptionContext });
const opened = await kms.decrypt({ CiphertextBlob: sealed.CiphertextBlob, EncryptionContext });
const dataKey = await kms.generateDataKey({ KeyId, KeySpec: "AES_256", EncryptionContext });
const again = await kms.decrypt({ CiphertextBlob: dataKey.CiphertextBlob, EncryptionContext });
const pair = (await kms.createKey({ KeySpec: "ECC_NIST_P256", KeyUsage: "SIGN_VERIFY" })).KeyMetadata;
const signing = { KeyId: pair.KeyId, Message: Buffer.from("pay 5"), SigningAlgorithm: "ECDSA_SHA_256" };
const { Signature } = await kms.sign(signing);
const verified = await kms.verify({ ...signing, Signature });
console.log(JSON.stringify({
  opened: text(opened.Plaintext),
  key: opened.KeyId,
  dataKeys: [dataKey.Plaintext, again.Plaintext].map((each) => Buffer.from(each).toString("hex")),
  created: pair.CreationDate instanceof Date,
  valid: verified.SignatureValid,
  otherContext: await failure(kms.decrypt({ CiphertextBlob: sealed.CiphertextBlob })),
  forged: await failure(kms.verify({ ...signing, Message: Buffer.from("pay 500"), Signature })),
  missing: await failure(kms.describeKey({ KeyId: "alias/nobody" })),
}));
