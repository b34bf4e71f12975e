module kelson.invalid/kelson

go 1.27.0
