module hearth.internal/sdk

go 1.25.0
