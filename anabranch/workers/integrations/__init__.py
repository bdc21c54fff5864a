"""The documented import paths of the trainers' callbacks. Their code is in `frontends/`."""
