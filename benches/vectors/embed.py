#!/usr/bin/env python3
"""Makes the embeddings for recall.py: all-MiniLM-L6-v2 applied to the definitions and examples of WordNet.

It needs Debian's `wordnet-base`, and `pip install huggingface_hub numpy onnxruntime 'tokenizers<1'`.
WordNet is the work of Princeton University.
"""

import argparse
import random
from pathlib import Path

import numpy
import onnxruntime
from huggingface_hub import hf_hub_download
from tokenizers import Tokenizer

MODEL = "Xenova/all-MiniLM-L6-v2"
WORDNET = Path("/usr/share/wordnet")
TEXTS_PER_BATCH = 100


def wordnet_texts() -> list[str]:
    """The distinct definitions and examples. In a data file they follow a bar, and semicolons separate them."""
    texts: set[str] = set()
    for file in WORDNET.glob("data.*"):
        for line in file.read_text(encoding="latin-1").splitlines():
            _, _, gloss = line.partition("|")
            texts.update(part.strip(' "').lower() for part in gloss.split(";"))
    return sorted(texts - {""})


def embed(model: onnxruntime.InferenceSession, tokenizer: Tokenizer, texts: list[str]) -> numpy.ndarray:
    """The mean of each text's token vectors."""
    encodings = tokenizer.encode_batch(texts)
    ids = numpy.array([encoding.ids for encoding in encodings])
    mask = numpy.array([encoding.attention_mask for encoding in encodings])

    inputs = {"input_ids": ids, "attention_mask": mask, "token_type_ids": numpy.zeros_like(ids)}
    tokens = model.run(None, inputs)[0]
    return ((tokens * mask[:, :, None]).sum(axis=1) / mask.sum(axis=1, keepdims=True)).astype("float32")


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("file", help="the NumPy file to write")
    parser.add_argument("--count", type=int, default=151_000)
    options = parser.parse_args()

    tokenizer = Tokenizer.from_file(hf_hub_download(MODEL, "tokenizer.json"))
    tokenizer.no_padding()
    texts = random.Random(1).sample(wordnet_texts(), options.count)
    # Texts of one length need no padding, which would cost as much as words.
    texts.sort(key=lambda text: len(tokenizer.encode(text)))
    tokenizer.enable_padding()

    settings = onnxruntime.SessionOptions()
    settings.intra_op_num_threads = 1
    model = onnxruntime.InferenceSession(hf_hub_download(MODEL, "onnx/model_quantized.onnx"), settings)

    batches = []
    for start in range(0, len(texts), TEXTS_PER_BATCH):
        print(f"\r{start} of {len(texts)} texts", end="", flush=True)
        batches.append(embed(model, tokenizer, texts[start : start + TEXTS_PER_BATCH]))
    numpy.save(options.file, numpy.concatenate(batches))
    print(f"\rwrote {len(texts)} embeddings to {options.file}")


if __name__ == "__main__":
    main()
