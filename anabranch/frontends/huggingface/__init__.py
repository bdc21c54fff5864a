"""The front end for the `Trainer` of transformers, and for the trainers that derive from it, such as TRL's."""
